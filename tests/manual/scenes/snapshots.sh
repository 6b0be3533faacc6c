ssh web1 'mkdir www && echo shop >www/index.html && echo 100 >www/prices.html && touch -d 2020-01-01 www www/*'
#> ls snapshots
# The first night has made one snapshot, and a second run leaves it alone.
first=$(ls snapshots)
test "$(cat "snapshots/$first/index.html")" = shop
mkdir clock
printf '#!/bin/sh\necho $DAY\n' >clock/date
chmod +x clock/date
night() { DAY=$1 PATH=~/clock:$PATH ./snapshot; }
ssh web1 'echo new >www/gone.html && head -c 60M /dev/urandom >www/big'
night "$first"
test ! -e "snapshots/$first/gone.html"

# A night that is killed halfway gets no date, and removes nothing.
mkdir snapshots/2001-01-{01..30} snapshots/notes slow
printf '#!/bin/sh\necho $$ >~/slow/pid\nexec %s "$@" --bwlimit=4000\n' "$(command -v octopii)" >slow/octopii
chmod +x slow/octopii
PATH=~/slow:$PATH night 2099-01-01 &
await 'find snapshots/.partial -name "*.part" -size +9M | grep .'
kill -KILL "$(<slow/pid)"
if wait $!; then false; fi
test "$(ls snapshots | wc -l)" = 32
test ! -e snapshots/2099-01-01

# An empty directory, such as the mount point of a missing disk, replaces no day.
ssh web1 'mv www away && mkdir www'
if night 2099-01-01; then false; fi
test "$(ls snapshots | wc -l)" = 32
ssh web1 'rmdir www && mv away www'

# The next night completes the copy, shares unchanged files, and keeps 30 days.
ssh web1 rm www/gone.html www/big
night 2099-01-02
test "$(ls -A snapshots/2099-01-02 | xargs)" = "index.html prices.html"
test snapshots/2099-01-02/index.html -ef "snapshots/$first/index.html"
test "$(ls -d snapshots/20* | wc -l)" = 30
test ! -e snapshots/2001-01-02
test -d snapshots/notes

# Two days remain. On the second one, the site was damaged.
mv "snapshots/$first" good
rm -r snapshots/*
mv good snapshots/2027-01-08
ssh web1 'echo SPAM | tee www/index.html >www/spam.html && rm www/prices.html'
night 2027-01-09
#> --delete snapshots
test "$(ssh web1 cat www/index.html)" = shop
ssh web1 test -e www/spam.html
#> end
test "$(ssh web1 'cat www/*' | xargs)" = "shop 100"
