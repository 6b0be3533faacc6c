#~ process \d+
#~ (leader|follower) .*
#~ (?<=unreachable).*
#~ (?<=cluster version: )\d+
#? cluster status

#> mkdir site
cmp numbers.txt inbox/numbers.txt

#> pkill
ssh web1 cat site/index.html | cmp site/index.html

#> kv get limits/api --node
test "$(octopii kv get limits/api)" = 200
