# boot.sh DEBIAN DISK [OPTION…] boots the root directory DEBIAN with systemd. Its changes go to the directory DISK.
# It must run in new mount, PID and cgroup namespaces. The options are for systemd-nspawn.
set -eu
debian=$1 disk=$2
shift 2

mount --make-rprivate /
mount -t proc proc /proc
mount -t tmpfs tmpfs /run
mount -t cgroup2 cgroup2 /sys/fs/cgroup # also on a host with hybrid cgroups
cd "$disk"
mkdir -p upper work root
mount -t overlay overlay -o "lowerdir=$debian,upperdir=upper,workdir=work" root

# These would change the kernel, which is the real host's, or compete for apt's lock.
systemctl --quiet --root root mask systemd-sysctl.service systemd-binfmt.service apt-daily.timer apt-daily-upgrade.timer

# The agent needs all privileges to isolate tasks.
export SYSTEMD_SECCOMP=0 SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
[[ $* != *--network-namespace-path* ]] || export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network # for bridge mode
exec systemd-nspawn --quiet --boot --directory root --register no --keep-unit --console passive \
	--capability all --drop-capability CAP_SYS_TIME,CAP_SYS_MODULE --link-journal no "$@"
