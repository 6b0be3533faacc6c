#~ revision \d+(: \d+ B)?
eval "$(form-cluster)"
octopii kv put limits/api 100
octopii http-token create --name billing
#> cluster restore
token=$(octopii kv lock nightly -- printenv OCTOPII_LOCK_TOKEN)
for n in 1 2 3; do power-off node$n; done
add-machine 4
ssh node4 'umask 077; cat >/etc/octopii/authority.pem' <octopii-authority.pem
ssh node4 'cat >>/etc/octopii/octopii.toml' <<<'authority = "/etc/octopii/authority.pem"'
ssh node4 'cat >monday.backup.gz' <monday.backup.gz
#> kv get
await 'octopii kv get limits/api'
#> end
add-machine 5 --join # node5
power-on node1
ssh node1 'rm -r /var/lib/octopii/*'
add-machine 1 --join
test "$(octopii kv get limits/api --node 10.0.0.1:4701)" = 100
test "$(octopii kv lock nightly -- printenv OCTOPII_LOCK_TOKEN)" -gt $((token + 1000))
