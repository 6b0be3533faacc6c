#~ (?<=wal at byte ).*(?=; remove)
eval "$(form-cluster)"
octopii kv put limits/api 100
# A backup writes a checkpoint.
octopii cluster backup - --node 10.0.0.3:4701 >/dev/null
ssh node3 'systemctl stop octopii; rm -r /var/lib/octopii/state/store; : >/var/log/octopii'
#> is damaged
await 'octopii kv get limits/api --node 10.0.0.3:4701 | grep -x 100'
#> -n 1
ssh node3 'systemctl stop octopii
    for segment in /var/lib/octopii/wal/*; do printf damage | dd of=$segment bs=1 seek=4100 conv=notrunc; done
    systemctl start octopii'
await '! ssh node3 systemctl is-active octopii'
#> --id 11
await 'octopii kv get limits/api --node 10.0.0.3:4701 | grep -x 100'
power-off node1
power-on node1
node='timeout 60 octopii node --config /etc/octopii/octopii.toml'
for options in --no-form '--id 1 --member 1=10.0.0.1:4701'; do
    ssh node1 "rm -rf /var/lib/octopii/*; $node $options; test \$? = 1"
done
ssh node1 'rm -rf /var/lib/octopii/*'
#> end
test "$(octopii kv get limits/api --node 10.0.0.1:4701)" = 100
