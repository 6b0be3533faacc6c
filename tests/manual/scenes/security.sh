#? cluster revoked
#~ (?<=expires=)\d+
eval "$(form-cluster)"
#> kv del limits/ --prefix --identity shop.pem
# Every command of the store works within the prefix.
shop() { OCTOPII_IDENTITY=shop.pem octopii kv "$@"; }
shop put shop/session 1 --ttl 1m
test "$(shop hold shop/host up -- octopii kv get shop/host)" = up
test "$(shop watch shop/ --count 1 -- echo reload)" = reload
shop watch shop/open --from 1 --count 1 | grep yes
shop lock shop/queue -- sh -c 'touch held; sleep 2' &
await 'test -e held'
shop lock shop/queue -- true
shop export shop/ >shop.jsonl
shop export shop/nothing | shop import
shop del shop/ --prefix
shop import shop.jsonl
test "$(shop list shop/)" = 'shop/open = yes'
! shop list || exit 1
# Options that would give more than they seem to are refused.
for options in '--read-only' '--role client --prefix=' '--role client --allow-calls' '--role client --certificate-ttl 0s'; do
    ! octopii cluster issue --id 104 --out wide.pem $options || exit 1
    ! octopii token create $options || exit 1
done
octopii cluster issue --id 104 --role client --prefix shop/ --read-only --allow-calls --allow-files --out reader.pem --json |
    grep -F '"rights":"prefix=shop/,prefix=locks/shop/,read-only,calls,files"'
#> cluster remove
octopii kv put limits/api 100 --identity billing.pem
! octopii cluster backup - --identity billing.pem >/dev/null || exit 1
#> end
await "octopii kv get limits/api --node 10.0.0.1:4701 --identity octopii-operator.pem 2>&1 | grep revoked; test \${PIPESTATUS[1]} = 0"
octopii http-token create --name billing --prefix billing/
octopii http-token revoke "$(octopii http-token list | awk '$2 == "billing" { print $1 }')"
