# Switches the working directory to the version in the pointer. `etcdctl watch` runs it, and quotes the value.
version=$(echo "$ETCD_WATCH_VALUE" | tr -d '"')
if [ ! -d "$version" ]; then
    cp -al current/. next
    # rclone would overwrite a changed file in place, and with it the linked older version.
    rclone sync --checksum --fast-list --transfers 8 --backup-dir replaced "garage:site/$version" next
    rm -rf replaced
    sync -f .
    mv next "$version"
fi
ln -s "$version" link
mv -T link current
sync .
