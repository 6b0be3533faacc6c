seq 1000000 >big.iso
mkdir site && echo Hello >site/index.html && echo 'body {}' >site/style.css

#> kv put
ssh web1 cat /srv/big.iso | cmp big.iso
for host in web1 web2; do ssh $host cat /srv/site/index.html | cmp site/index.html; done
octopii up >up.log 2>&1 &
await 'grep Ctrl-C up.log'
