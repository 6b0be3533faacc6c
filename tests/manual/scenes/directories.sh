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
octopii send --no-links links web1:/srv
ssh web1 test ! -L /srv/links/link
octopii send links web1:/srv
ssh web1 test -L /srv/links/link
# -a keeps the links inside a directory, but follows one that is an argument.
ln -s app/main.py named
ln app/main.py second
octopii send -a named second links web1:/srv/archive
ssh web1 'cd /srv/archive && test -L links/link && test ! -L named && test -f named && test ! named -ef second'
