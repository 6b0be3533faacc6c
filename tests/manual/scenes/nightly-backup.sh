#~ \b[0-9a-f]{8}…
# Stand-ins for PostgreSQL.
ssh db1 'mkdir bin; cat >bin/pg_dump' <<'END'
#!/bin/sh
echo 'CREATE TABLE orders (id integer);'
[ ! -e ~/broken ] || { echo 'pg_dump: error: server closed the connection unexpectedly' >&2; exit 1; }
echo 'INSERT INTO orders VALUES (1);'
END
ssh db1 'cat >bin/psql' <<'END'
#!/bin/sh
tee ~/restored.sql | sed 's/^CREATE.*/CREATE TABLE/; s/^INSERT.*/INSERT 0 1/'
END
ssh db1 'echo "#!/bin/sh" >bin/createdb; chmod +x bin/*'
ssh vault 'mkdir dumps; touch -d "40 days ago" dumps/shop-old.sql.gz'
# The page must not span two days.
ssh db1 'printf "#!/bin/sh\necho 2026-03-14\n" >bin/date; chmod +x bin/date'
#> --quiet
ssh db1 touch broken
#> end
ssh db1 grep INSERT restored.sql
test "$(ssh vault ls -A dumps)" = shop-2026-03-14.sql.gz
test "$(ssh vault stat -c %a dumps/shop-2026-03-14.sql.gz)" = 600
