mkdir -p site/css
echo "<h1>Shop</h1>" | tee site/index.html >site/old.html
echo "h1 { color: teal }" >site/css/main.css
mkdir -p app/cache
echo cache/ >app/.gitignore
echo 'print("shop")' >app/main.py
touch app/tls.key app/cache/page
#> end
ssh web1 'test ! -e /srv/site/old.html && test ! -e /srv/app/tls.key && test ! -e /srv/app/cache'
mkdir links
ln -s main.py links/link
octopii send links web1:/srv
ssh web1 test ! -L /srv/links/link
octopii send --links links web1:/srv
ssh web1 test -L /srv/links/link
