#~ \b[0-9a-f]{8}…
# Whether the padding of an archive is compressed depends on the load.
#~ (?<=200.00 KiB)( \(.* uploaded\))? in
#~ from node \d+
#~ \bocto[a-z0-9]{4}(…|[a-z0-9]{30,})
head -c 3000000 /dev/urandom >big.iso
mkdir photos
head -c 200000 /dev/urandom >photos/beach.jpg
echo 'Sales are up.' >report.txt
#> --identity receiver.pem
ssh vault 'umask 077; cat >receiver.pem' <receiver.pem
#> end
ssh web1 cat big.iso | cmp - big.iso
ssh vault 'cat "inbox/report (1).txt"' | cmp - report.txt
ssh vault tar xOf inbox/photos.tar | cmp - photos/beach.jpg
