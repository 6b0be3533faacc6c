mkdir -p dist/css dist/uploads
echo "<h1>Shop</h1>" >dist/index.html
echo "h1 { color: teal }" >dist/css/main.css
touch -d 2020-01-01 dist dist/uploads
ssh web1 'mkdir -p /srv/www/uploads && touch /srv/www/old.html /srv/www/uploads/photo.jpg'
ssh web2 mkdir -p /srv
#> end
ssh web1 test -f /srv/www/uploads/photo.jpg
ssh web2 test -f /srv/www/css/main.css
status=0
octopii rsync -a --fake-super dist/ web1:/srv/refused/ || status=$?
test $status = 4
ssh web1 test ! -e /srv/refused
