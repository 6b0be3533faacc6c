eval "$(form-cluster)"
octopii kv put limits/api 50
#> systemctl start
octopii kv put limits/api 100
#> sed -i
test "$(octopii kv get limits/api --node 10.0.0.1:4701)" = 100
for n in 2 3; do
    octopii cluster status --wait 1m --may-stop $n
    await "octopii cluster transfer-leader $((n % 3 + 1)) --wait"
    ssh node$n systemctl stop octopii
    octopii kv put restarted $n
    ssh node$n systemctl start octopii
    await "octopii kv get restarted --node 10.0.0.$n:4701"
    test "$(octopii kv get restarted --node 10.0.0.$n:4701)" = $n
done
ssh node3 'ip address add 10.0.0.13/24 dev eth0; : >/var/log/octopii'
#> cluster move
await "ssh node3 grep -q ready /var/log/octopii"
#> advertise
octopii kv put moved yes
test "$(octopii kv get moved --node 10.0.0.13:4701)" = yes
#> end
await 'octopii cluster status | grep node2:4701'
# A node that advertises a new IP address moves itself too.
ssh node3 'ip address add 10.0.0.14/24 dev eth0; sed -i s/10.0.0.13/10.0.0.14/ /etc/octopii/octopii.toml
    echo "advertise = \"10.0.0.14:4701\"" >>/etc/octopii/octopii.toml; systemctl restart octopii'
await 'octopii kv get moved --node 10.0.0.14:4701 | grep -x yes'
