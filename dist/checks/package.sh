# Shared by the checks of the Debian package. They run on the throw-away machine.
# shellcheck shell=bash
. ./common.sh
export OCTOPII_NODES=10.0.0.1:4701 OCTOPII_IDENTITY=/check/octopii-operator.pem
settings=/etc/octopii/octopii.toml

# Starts a node as the user of the service, and waits until it is ready.
start_by_hand() {
    : >node.log
    setpriv --reuid octopii --regid octopii --init-groups octopii node "$@" <&0 >node.log &
    node=$!
    eventually grep -qx ready node.log
}

stop_by_hand() { kill -INT "$node" && wait "$node"; }

# The steps of the manual for the first machine.
form_cluster() {
    octopii cluster init
    install -m 640 -g octopii octopii-authority.pem /etc/octopii/authority.pem
    echo 'authority = "/etc/octopii/authority.pem"' >>$settings
    start_by_hand --config $settings --bind 10.0.0.1:4701 --id 1 --member 1=10.0.0.1:4701
    stop_by_hand
}

# Installs the same package with a higher version.
upgrade() {
    dpkg-deb --raw-extract octopii.deb next
    sed -i 's/^Version: .*/&+next/' next/DEBIAN/control
    dpkg-deb -Znone --build next next.deb
    dpkg --install next.deb
}
