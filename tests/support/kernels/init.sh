#!/bin/sh
# The first process of a virtual machine. The kernel passes its arguments NAME, ADDRESS and PYTHON as variables.
set -eu
[ $$ = 1 ]  # this script would damage any other machine
export PATH=/usr/sbin:/usr/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mkdir /dev/shm
for directory in /dev/shm /run /var/tmp /var/lib/nfs; do
    mount -t tmpfs tmpfs "$directory"
done
mkdir /var/lib/nfs/sm /var/lib/nfs/sm.bak /var/lib/nfs/v4recovery
touch /var/lib/nfs/etab

mount /dev/ubda /disk
install -d -o user -g user /disk/home
sync

hostname "$NAME"
ip link set lo up
ip address add "$ADDRESS/24" dev eth0
ip link set eth0 up
"$PYTHON" -I -S /command_server.py
