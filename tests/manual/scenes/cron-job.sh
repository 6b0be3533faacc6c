#~ (?<=revision )\d+
eval "$(form-cluster)"
issue-clients web1 web2
for machine in web1 web2; do
    printf '#!/bin/sh\necho "report made on %s"\n' $machine | ssh $machine 'cat >make-report; chmod +x make-report'
    # The two runs must not straddle midnight.
    printf '#!/bin/sh\necho 2026-12-01\n' | ssh $machine 'mkdir bin; cat >bin/date; chmod +x bin/date'
done
#> kv lock
ssh web1 cat nightly | ssh web2 'cat >nightly; chmod +x nightly'
#> end
# The line of the crontab, with only its own variables.
octopii kv put done/report never
crontab=$(sed -n '/^```crontab/,/^```$/p' /run/manual/repository/docs/guides/cron-job.md)
ssh web2 "env -i $(grep = <<<"$crontab" | xargs) $(sed -n 's/^0 3 \* \* \* //p' <<<"$crontab")" | grep 'made on web2'
