# mypy: allow-untyped-calls
"""The image of a hardened server in China: sudo instead of root, umask 077, and no programs in temporary folders."""

import image

USER = "ops"
LOCALE = "zh_CN.UTF-8"

# Development builds need the glibc of the machine that built them. Everything else stays Debian 11's. The suite
# `gpu-servers` installs a release build on an unchanged Debian 11.
NEWER_GLIBC = f"""
sed -i.kept s/{image.OLD_SUITE}/{image.SUITE}/ /etc/apt/sources.list
apt-get update
DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends libc6 locales
mv /etc/apt/sources.list{{.kept,}}
systemctl --version | grep '^systemd 247 '
"""

HARDEN = f"""
localedef -i zh_CN -f UTF-8 {LOCALE}
echo LANG={LOCALE} | tee /etc/default/locale >/etc/locale.conf
ln -sf /usr/share/zoneinfo/Asia/Shanghai /etc/localtime

useradd --create-home --password '*' {USER}
printf '%s\\n' 'Defaults secure_path=/sbin:/bin:/usr/sbin:/usr/bin' '{USER} ALL=NOPASSWD: ALL' >>/etc/sudoers
echo 'session required pam_umask.so umask=077 nousergroups' | tee -a /etc/pam.d/common-session{{,-noninteractive}}
printf 'tmpfs %s tmpfs noexec,nosuid,nodev 0 0\\n' /tmp /var/tmp >/etc/fstab

# The test gives its key to root, who may not log in here.
cat >/etc/ssh/sshd_config.d/hardened.conf <<END
PermitRootLogin no
AuthorizedKeysCommand /bin/cat -- /root/.ssh/authorized_keys
AuthorizedKeysCommandUser root
END
"""

# Fails unless a session has all of that. The networks of servers.py keep it from the internet.
CHECK = """
set -ex
test "$(umask)" = 0077
for folder in /tmp /var/tmp; do findmnt --options noexec $folder; done
ls /missing 2>&1 | grep 没有那个文件
test "$(date +%Z)" = CST
"""


def ensure(suite: str) -> str:
    return str(image.extend(suite, NEWER_GLIBC + HARDEN if suite == image.OLD_SUITE else HARDEN))
