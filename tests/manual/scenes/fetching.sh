#~ \b[0-9a-f]{8}…
ssh web1 'mkdir logs; printf "GET /\nGET /cart\n" >logs/access.log; echo "disk is slow" >logs/error.log'
ssh vault 'mkdir releases; head -c 200000 /dev/urandom >releases/app.tar'
octopii cluster init
octopii cluster issue --id 2 --out vault.pem
ssh vault 'umask 077; cat >vault.pem' <vault.pem
#> end
test -f copies/error.log -a -f backups/web1/logs/access.log
ssh vault cat releases/app.tar | cmp - app.tar
octopii get --sha256 "$(sha256sum <app.tar | cut -c1-64)" vault:4700 by-digest.tar
cmp app.tar by-digest.tar
