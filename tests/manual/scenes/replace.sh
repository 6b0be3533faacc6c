#~ (leader|follower|candidate) .*
#~ (?<=learner|achable) .*
#~ (?<=cluster version: )\d+
#? cluster status
eval "$(form-cluster)"
octopii kv put limits/api 100
add-machine 4
power-off node3
#> cluster status
await 'octopii kv get limits/api --node 10.0.0.4:4701'
export OCTOPII_NODES=10.0.0.1:4701,10.0.0.2:4701,10.0.0.4:4701
add-machine 5 --join # node5
power-off node2
await "octopii cluster status | grep 'octopii cluster replace 2'"
#> end
# The two new nodes are a majority.
power-off node1
test "$(octopii kv get limits/api --node 10.0.0.5:4701 --timeout 60s)" = 100
