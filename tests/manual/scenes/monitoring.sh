#? curl
eval "$(form-cluster)"
#> event=unreachable
power-off node3
await 'octopii cluster transfer-leader 1; ssh node1 cat /var/log/octopii | grep "node 3 .*event=unreachable"'
ssh node1 'grep "node 3 .*event=unreachable" /var/log/octopii | tail -n 1 >/tmp/log; mv /tmp/log /var/log/octopii'
