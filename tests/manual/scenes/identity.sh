eval "$(form-cluster)"
octopii kv put limits/api 100
#> 10.0.0.3:4701,10.0.0.1:4701
await 'octopii kv get limits/api --node 10.0.0.1:4701'
#> end
export OCTOPII_IDENTITY=octopii-operator-new.pem
for round in 2-transition 3-final; do
    ssh node1 'cat >/etc/octopii/authority.pem; systemctl restart octopii' <octopii-authority-$round.pem
    await 'octopii kv get limits/api --node 10.0.0.1:4701'
    octopii cluster rotate --issuer 10.0.0.1:4701 --node 10.0.0.2:4701,10.0.0.3:4701,10.0.0.1:4701
done
test "$(octopii kv get limits/api)" = 100
! octopii kv get limits/api --identity octopii-operator.pem --timeout 2s || exit 1
