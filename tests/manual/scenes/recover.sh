#~ (leader|follower|candidate|no quorum) .*
#~ (?<=unreachable) .*
#~ (?<=entry )\d+
#~ (?<=does not have version )\d+
#? cluster status
eval "$(form-cluster)"
octopii kv put limits/api 100
# A file in the place of its directory keeps the release from node 3.
ssh node3 touch /var/lib/octopii/releases
echo hello >index.html
octopii release put site index.html
octopii kv get limits/api --node 10.0.0.3:4701
power-off node1
power-off node2
ssh node3 rm /var/lib/octopii/releases
ssh node3 'umask 077; cat >octopii-authority.pem' <octopii-authority.pem
#> cluster recover
# Without --yes, the command asks.
ssh node3 'cp -a /var/lib/octopii /tmp/copy && echo yes | octopii cluster recover --data-dir /tmp/copy'
#> kv get
await 'octopii kv get limits/api'
#> end
add-machine 4 --join # node4
add-machine 5 --join # node5
test "$(octopii kv get limits/api --node 10.0.0.5:4701)" = 100
# The old members continue the old cluster, and cannot change the new one.
for n in 1 2; do power-on node$n; ssh node$n systemctl start octopii; done
await 'octopii kv put limits/api 200 --node 10.0.0.1:4701'
test "$(octopii kv get limits/api)" = 100
octopii cluster status --node 10.0.0.1:4701,10.0.0.3:4701 && exit 1
true
