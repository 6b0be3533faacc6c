mkdir -p build/css
echo "<h1>Shop</h1>" >build/index.html
echo "h1 { color: teal }" >build/css/main.css
for host in web1 web2; do
    ssh $host 'mkdir -p /srv/www/uploads; cd /srv/www; touch uploads/cat.jpg sale.html; echo old >index.html'
    tar c -C build css | ssh $host tar x -C /srv/www
    ssh $host touch -d yesterday /srv/www/css/main.css /srv/www/css
done
#> end
ssh web2 'test -f /srv/www/uploads/cat.jpg && test ! -e /srv/www/sale.html'
ssh web1 cat /srv/www/index.html | cmp - build/index.html
mkdir empty
if octopii send empty web1:/srv --as www --delete; then exit 1; fi
ssh web1 test -f /srv/www/index.html
