#~ (?<=revision )\d+|(?<=watch from )\d+|^\d+(?=\s)
#~ (?<="revision":)\d+|(?<="created":)\d+|(?<="modified":)\d+
octopii up >up.log 2>&1 &
await 'test -s octopii-cluster/http-token && octopii kv list'
#> kv export
# The short forms of the three recipes.
test "$(octopii kv lock nightly -- printenv OCTOPII_LOCK_TOKEN)" -gt 0
test "$(octopii kv hold hosts/web2 up -- octopii kv get hosts/web2)" = up
test -z "$(octopii kv list hosts/web2)"
test "$(octopii kv watch limits/ --count 1 -- echo reload)" = reload
#> kv import
test -z "$(octopii kv list limits/)"
#> end
test "$(octopii kv get limits/api --raw | wc -c)" = 3
test "$(octopii kv get limits/api | wc -c)" = 4
