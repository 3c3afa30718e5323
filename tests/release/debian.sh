# shellcheck shell=bash
# Creates minimal Debian systems and runs commands in them. The scripts in this directory source this file.

here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
# shellcheck disable=SC2034 # The other scripts use it.
repository=$(realpath "$here/../..")
export PATH=$PATH:/usr/sbin:/sbin

environment=(HOME=/root LANG=C.UTF-8 DEBIAN_FRONTEND=noninteractive
    PATH=/opt/rust/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin)
# The proxies and mirrors of this machine.
mapfile -t download_settings < <(
    env | grep -iE '^((https?|all|no)_proxy|PIP_(INDEX_URL|TRUSTED_HOST)|CARGO_(HTTP|NET)_[A-Z_]+)='
)

nspawn='' init='' cgroups=()

die() {
    echo "tests/release/${0##*/}: $1" >&2
    exit "${2:-1}"
}
step() { printf '\n== %s\n' "$1"; }

# wait_for DESCRIPTION COMMAND...
wait_for() {
    local deadline=$((SECONDS + 120))
    until "${@:2}"; do
        [ "$SECONDS" -lt "$deadline" ] || die "timed out waiting for $1"
        sleep 0.2
    done
}

# Creates the directory $work, which is kept if the test fails. /tmp may be too small, or forbid device files.
begin_test() {
    [ "$EUID" = 0 ] || die "the test needs root"
    work=$(mktemp -d "/var/tmp/hamesh-${0##*/}-XXXXXX")
    trap end_test EXIT
    trap 'exit 1' HUP INT TERM
}

end_test() {
    local status=$?
    power_off
    if [ -d "$work/gnupg" ]; then gpgconf --homedir "$work/gnupg" --kill gpg-agent; fi

    if [ "$status" = 0 ]; then
        rm -rf --one-file-system "$work"
        echo "passed in $SECONDS s"
    else
        echo "FAILED after $SECONDS s; the files are in $work" >&2
    fi
}

# print_apt_sources CODENAME: prints this machine's apt sources for Debian 12, changed to that release.
print_apt_sources() {
    # shellcheck disable=SC2016 # apt-get expands the fields.
    apt-get indextargets --format 'deb $(REPO_URI) $(RELEASE) main' 'Created-By: Packages' 'Origin: Debian' 'Component: main' |
        grep -E ' bookworm(-updates|-security)? main$' | sed "s/ bookworm/ $1/" | sort -u
}

# create_root CODENAME DIRECTORY [DEBOOTSTRAP_OPTION...]: like a container image, the system has no package lists.
create_root() {
    local codename=$1 root=$2 sources mirror proxy
    apt-get -qq update
    sources=$(print_apt_sources "$codename") || die "this machine has no apt source for Debian 12"
    mirror=$(awk -v codename="$codename" '$3 == codename { print $2; exit }' <<<"$sources")
    proxy=$(apt-config dump --format '%v' Acquire::http::Proxy)

    # The mounts of an interrupted debootstrap end with its namespace.
    env ${proxy:+http_proxy="$proxy"} unshare --mount \
        debootstrap --variant minbase "${@:3}" "$codename" "$root" "$mirror" >"$root.log" ||
        die "debootstrap failed: $(tail -n 5 "$root.log")"

    echo "$sources" >"$root/etc/apt/sources.list"
    apt-config dump Acquire | grep -iE '^Acquire::(https?::|Check-)' >"$root/etc/apt/apt.conf.d/90host" || true
    cp /etc/hosts "$root/etc"
    rm -rf "$root"/var/lib/apt/lists/* "$root"/var/cache/apt/archives/*.deb
}

# run_in_root DIRECTORY SCRIPT: runs bash with all privileges and this machine's network, but with its own mounts and processes.
run_in_root() {
    # Unlike chroot, pivot_root leaves the system able to create user namespaces.
    # shellcheck disable=SC2016 # The inner shell expands the arguments.
    unshare --mount --pid --fork --kill-child bash -ec '
        mount --bind "$0" "$0"
        cd "$0"
        mount -t proc proc proc
        mount -t tmpfs tmpfs run
        mount --rbind /dev dev
        mount --rbind /sys sys
        pivot_root . mnt
        umount --lazy /mnt
        # This shell remains process 1, and reaps orphans.
        env --ignore-environment "$@"
        exit
    ' "$1" "${environment[@]}" "${download_settings[@]}" bash -ec "$2"
}

find_init() { init=$(pgrep --parent "$nspawn" --exact systemd); }

# Units for hardware can fail in a container, which leaves the system "degraded".
is_booted() { [[ $(run_in_container 'systemctl is-system-running' 2>&1) =~ ^(running|degraded)$ ]]; }

# boot DIRECTORY [NSPAWN_OPTION...]: starts systemd in a container that has only a loopback interface.
boot() {
    local hierarchy
    for hierarchy in /sys/fs/cgroup{,/systemd,/unified}; do
        [ -f "$hierarchy/cgroup.procs" ] || continue
        cgroups+=("$hierarchy/${work##*/}")
        mkdir "${cgroups[-1]}"
    done

    (
        for hierarchy in "${cgroups[@]}"; do echo "$BASHPID" >"$hierarchy/cgroup.procs"; done
        SYSTEMD_NSPAWN_API_VFS_WRITABLE=network exec systemd-nspawn --boot --directory "$1" --machine lb1 --private-network \
            --keep-unit --register=no --settings=no --link-journal=no --resolv-conf=off --timezone=off --console=passive \
            --capability=CAP_IPC_LOCK "${@:2}"
    ) >"$work/nspawn.log" 2>&1 &
    nspawn=$!

    wait_for "systemd to start" find_init
    wait_for "the container to boot" is_booted
}

power_off() {
    [ -n "$nspawn" ] || return 0
    kill -KILL "${init:-$nspawn}" || true
    wait "$nspawn" || true
    find "${cgroups[@]}" -depth -type d -exec rmdir {} +
    nspawn='' init='' cgroups=()
}

# run_in_container SCRIPT
run_in_container() { nsenter --target "$init" --all env --ignore-environment "${environment[@]}" bash -o pipefail -ec "$1"; }

# download_in_container SCRIPT: the script has this machine's network. The services that it starts do not.
download_in_container() {
    nsenter --target "$init" --mount --pid --uts --ipc \
        env --ignore-environment "${environment[@]}" "${download_settings[@]}" bash -o pipefail -ec "$1"
}
