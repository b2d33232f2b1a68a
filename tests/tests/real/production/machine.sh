# Boots systemd as the host $1, on a private overlay of this machine's files. Runs in the lab's
# directory, as the first process of new mount, process, host name, IPC and cgroup namespaces.
set -euo pipefail
mkdir "$1"
mount -t tmpfs tmpfs "$1"
cd "$1"
mkdir upper work root
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root
rm -f root/etc/{hostname,hosts}
echo "$1" >root/etc/hostname
# Debian's installer gives the host's own name a loopback address.
sed "s/.* $1/127.0.1.1 $1/" ../hosts >root/etc/hosts
cd root

# None of this machine's units or generators may run, and the kernel's settings are read-only.
for directory in dev run tmp var/tmp root etc/systemd usr/local/lib lib/systemd/system{,-generators}; do
    mount -t tmpfs -o mode=755 tmpfs $directory
done
for target in sysinit basic multi-user; do
    echo '[Unit]' >lib/systemd/system/$target.target
done
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev
mkdir dev/{pts,shm}
ln -s pts/ptmx dev/ptmx
# There is no journal.
mkdir -p etc/systemd/system/service.d
printf '[Service]\nStandardOutput=append:/run/services.log\n' >etc/systemd/system/service.d/log.conf
touch run/services.log
mount --bind "../../$1.log" run/services.log

pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
exec env -i container=test setpriv --bounding-set -sys_module,-sys_time,-sys_boot \
    /lib/systemd/systemd --unit=multi-user.target
