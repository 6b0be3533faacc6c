seq 1000000 >ids.csv
mkdir site && echo Hello >site/index.html && echo 'body {}' >site/style.css

#> octopii up
ssh web1 cat ids.csv | cmp ids.csv
for host in web1 web2; do ssh $host cat site/index.html | cmp site/index.html; done
ssh web1 cat www/index.html | cmp site/index.html
#> kv put
await 'octopii cluster status'
