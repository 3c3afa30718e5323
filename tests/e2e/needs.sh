# shellcheck shell=bash
# Installs what end-to-end tests declare with `needs`. tests/run sources this file, and defines the other functions.
# shellcheck disable=SC2154 # tests/run sets $tools and the lists of tools.

# The Debian package of each program or file.
declare -A package_of=(
    [ansible-playbook]=ansible-core
    [bfdd]=frr
    [bgpd]=frr
    [bird]=bird2
    [busybox]=busybox-static
    [chromedriver]=chromium-driver
    [chromium]=chromium
    [conntrack]=conntrack
    [conntrackd]=conntrackd
    [curl]=curl
    [dh]=debhelper
    [dnsmasq]=dnsmasq-base
    [etcd]=etcd-server
    [faketime]=faketime
    [fence_dummy]=fence-agents
    [haproxy]=haproxy
    [iptables]=iptables
    [ipvsadm]=ipvsadm
    [keepalived]=keepalived
    [killall]=psmisc
    [lintian]=lintian
    [man]=man-db
    [mariadbd]=mariadb-server
    [mkfs.ext4]=e2fsprogs
    [modprobe]=kmod
    [named]=bind9
    [nginx]=nginx-light
    [openssl]=openssl
    [patroni]=patroni
    [perl]=perl
    [prometheus]=prometheus
    [promtool]=prometheus
    [psql]=postgresql
    [python3]=python3
    [qemu-system-x86_64]=qemu-system-x86
    [rpmbuild]=rpm
    [script]=bsdutils
    [setpriv]=util-linux
    [snmpd]=snmpd
    [snmpwalk]=snmp
    [strace]=strace
    [systemd-nspawn]=systemd-container
    [tshark]=tshark
    [umoci]=umoci
    [vrrpd]=frr
    [wg]=wireguard-tools
    [xfs_io]=xfsprogs
    [zebra]=frr
    [/usr/bin/aws]=awscli
    [/usr/bin/jsonschema]=python3-jsonschema
    [/usr/lib/nagios/plugins/centreon_plugins.pl]=centreon-plugins
    [/usr/lib/python3/dist-packages/apt/__init__.py]=python3-apt
)

# list_libraries PACKAGE...: as FILE:DEBIAN_PACKAGE, for packages without a program.
list_libraries() {
    local package
    for package; do echo "/usr/share/doc/$package/copyright:$package"; done
}

# list_packages NEED: prints the Debian packages for NEED, as PROGRAM:DEBIAN_PACKAGE.
list_packages() {
    if [ -n "${package_of[$1]-}" ]; then echo "$1:${package_of[$1]}"; fi

    case $1 in
    # Debian allows only one mail server. Beside another one, the tests that need smtpd are listed as not run.
    smtpd) [ -e /usr/sbin/sendmail ] || echo smtpd:opensmtpd ;;
    patroni) list_libraries python3-etcd postgresql ;;
    /usr/lib/ocf/*) echo "$1:resource-agents" ;;
    */centreon_plugins.pl) list_libraries libsnmp-perl ;;
    */next/debug/hamesh) echo patch:patch ;;
    */previous/*) printf '%s\n' git:git dh:debhelper ;;
    # The tests' containers get these programs themselves, and share this machine's libraries.
    */cloud-init.deb) list_libraries python3-{configobj,jinja2,jsonpatch,netifaces,oauthlib,requests,serial,yaml} ;;
    */needrestart.deb) list_libraries lib{intl,proc-processtable,sort-naturally,term-readkey,module-find}-perl ;;
    */network-manager.deb)
        list_libraries lib{nm0,ndp0,teamdctl0,mm-glib0,bluetooth3,curl3-gnutls,jansson4} dbus
        ;;
    esac
}

# The latest ansible-core needs a newer Python than Debian 12's. Debian's own release keeps the name ansible-playbook.
install_latest_ansible() {
    local version=2.22.1 python=python3
    local prefix=$tools/ansible-$version
    if [ ! -x "$prefix/bin/ansible-playbook" ]; then
        if ! python3 -c 'import sys; sys.exit(sys.version_info < (3, 13))'; then
            has micromamba || return 0
            python=$prefix-python/bin/python
            micromamba create -q -y -p "$prefix-python" --override-channels -c conda-forge python=3.15 ||
                ! can_install || die "installing Python for ansible-core failed"
        fi

        echo "installing ansible-core $version into $tools"
        { "$python" -m venv "$prefix" && "$prefix/bin/pip" install -q --disable-pip-version-check "ansible-core==$version"; } ||
            ! can_install || die "installing ansible-core failed"
    fi

    mkdir -p "$tools/bin"
    ln -sf "$prefix/bin/ansible-playbook" "$tools/bin/ansible-playbook-latest"
}

# The package conflicts with the machine's own time daemon, so it is only unpacked.
unpack_ntpd() {
    ! has ntpd && has apt-get || return 0
    echo "unpacking ntpd into $tools"
    mkdir -p "$tools/ntpsec" "$tools/bin"
    (cd "$tools/ntpsec" && apt-get -qq -o APT::Sandbox::User="$(id -un)" download ntpsec && dpkg-deb -x ntpsec_*.deb . &&
        ln -sf ../ntpsec/usr/sbin/ntpd ../bin/) || ! can_install || die "downloading ntpsec failed"
}

# download_package NAME: for a package that would reconfigure this machine or restart its services.
download_package() {
    [ ! -f "$tools/$1.deb" ] && has apt-get || return 0
    echo "downloading $1 into $tools"
    mkdir -p "$tools"
    (cd "$tools" && apt-get -qq -o APT::Sandbox::User="$(id -un)" download "$1" && mv "$1"_*.deb "$1.deb") ||
        ! can_install || die "downloading $1 failed"
}

# provide_needs NEED...
provide_needs() {
    local need packages
    mapfile -t packages < <(for need; do list_packages "$need"; done)
    install_missing "${unit_tools[@]}" "${packages[@]}"

    for need; do
        case $need in
        ansible-playbook-latest) install_latest_ansible ;;
        moto_server) install_python_tool moto_server 'moto[ec2]==5.2.8' flask flask-cors ;;
        ntpd) unpack_ntpd ;;
        schemathesis) install_python_tool schemathesis schemathesis==4.32.5 ;;
        */tmp/../tools/*.deb) download_package "$(basename "$need" .deb)" ;;
        */tmp/next/debug/hamesh) tests/formats/build-next ;;
        */tmp/previous/*) tests/formats/build-previous ;;
        esac
    done
}
