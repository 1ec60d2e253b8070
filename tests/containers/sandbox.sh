#!/bin/bash
# Usage: sandbox.sh TREE STATE SHARED_FOLDER...
#
# Runs a shell as the first process of new namespaces and of a new cgroup. Its root is TREE, whose changes go to STATE.
# It prints its process id, and then runs the commands on its input. When the input ends, even because the caller was
# killed, so do all its processes, mounts, interfaces and firewall rules. The cgroup and STATE are then removed.
set -eu
tree=$1
state=$2
cgroup=/sys/fs/cgroup/${state##*/}

case ${STAGE:-start} in
start)
    STAGE=supervise exec unshare --mount --cgroup bash "$0" "$@"
    ;;
supervise)
    trap 'find "$cgroup" -depth -type d -delete || true; rm -rf --one-file-system "$state"' EXIT
    trap : HUP INT TERM
    # A machine with cgroup v1 has this hierarchy too, even if it has not mounted it. The root is the caller's cgroup.
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir "$cgroup"
    (
        echo 0 >"$cgroup/cgroup.procs"
        STAGE=enter exec unshare --net --mount --pid --ipc --uts --cgroup --fork --kill-child bash "$0" "$@"
    )
    ;;
enter)
    read -r pid _ </proc/self/stat
    cd "$state"
    mkdir lower upper work root
    mount --bind "$tree" lower
    mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work root
    mount -t proc proc root/proc
    mount -t sysfs sysfs root/sys
    mount -t cgroup2 cgroup2 root/sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs root/run
    mount --rbind /dev root/dev
    for folder in "${@:3}" "$state"; do
        mkdir -p "root$folder"
        mount --bind "$folder" "root$folder"
    done
    mount --bind lower "root$state/lower"
    # A cgroup that has processes cannot pass controllers on to its children.
    mkdir root/sys/fs/cgroup/init root/old
    echo 0 >root/sys/fs/cgroup/init/cgroup.procs
    cd root
    pivot_root . old
    exec env -i PATH=/usr/sbin:/usr/bin bash -ec "
        cd /; umount --lazy /old; mount --make-rshared /; ip link set lo up; echo $pid; exec bash -e >&2"
    ;;
esac
