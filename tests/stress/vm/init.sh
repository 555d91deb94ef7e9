#!/bin/busybox sh
# shellcheck shell=sh
# The virtual machine's first process. It starts an NFS server on loopback, and runs the scenarios in its arguments.
set -e
[ $$ = 1 ]  # this script would damage any other machine
trap 'reboot -f' EXIT
export PATH=/bin:/bundle/bin
/bin/busybox --install -s /bin
mkdir -p /proc /sys /dev /run /tmp /sbin /cgroup /disk /export /volume /var/lib/nfs/v4recovery
ln -s /run /var/run
ln -s /bin/busybox /sbin/modprobe
chmod 1777 /tmp
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t cgroup2 cgroup /cgroup
echo +memory >/cgroup/cgroup.subtree_control
printf '%s\n' root:x:0:0::/:/bin/sh _rpc:x:1:1::/:/bin/sh user:x:1000:1000::/:/bin/sh >/etc/passwd
echo 127.0.0.1 localhost vm >/etc/hosts
hostname vm
ip link set lo up

# Unlike tmpfs, a RAM disk has a page cache that a cgroup must write back and reclaim.
modprobe brd rd_nr=2 rd_size=6000000
modprobe -a crc32c_generic ext4 nfsd nfsv3 nfsv4
for disk in 0:/disk 1:/export; do
    mkfs.ext4 -q -m 0 -N 50000 -J size=16 -E nodiscard "/dev/ram${disk%:*}"
    mount -t ext4 "/dev/ram${disk%:*}" "${disk#*:}"
    chown 1000:1000 "${disk#*:}"
done

mount -t nfsd nfsd /proc/fs/nfsd
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
rpcbind
exportfs -i -o rw,sync,fsid=0,root_squash,no_subtree_check 127.0.0.1:/export
rpc.mountd
rpc.nfsd --grace-time 10 4

uname -a
/bundle/libexec/python -u -m tests.stress.vm.scenarios "$@"
echo all scenarios passed
