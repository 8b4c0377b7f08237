#!/bin/sh
# After an installation and after an upgrade, by dpkg, rpm, apk or pacman.
set -e
if ! id kvd >/dev/null 2>&1; then
	if command -v useradd >/dev/null; then
		useradd --system --user-group --home-dir /var/lib/kvd --shell /usr/sbin/nologin kvd
	else # busybox
		addgroup -S kvd
		adduser -S -D -H -h /var/lib/kvd -s /sbin/nologin -G kvd kvd
	fi
fi
install -d -o kvd -g kvd -m 750 /var/lib/kvd

if [ -d /run/systemd/system ]; then
	# All files that set it: the last one counts. A container may not.
	/usr/lib/systemd/systemd-sysctl --prefix=net/core/rmem_max --prefix=net/core/wmem_max || true
	systemctl daemon-reload || true
	# A node may wait for its cluster without limit. The start goes on after the timeout.
	timeout 120 systemctl try-restart kvd || true # systemctl status tells why
elif [ -d /run/openrc ]; then
	rc-service --ifstarted kvd restart || true
fi
# As Debian does with services: started at once and at each boot, unless somebody has said no.
if [ "$1" = configure ] && command -v deb-systemd-helper >/dev/null; then
	deb-systemd-helper unmask kvd.service >/dev/null || true
	if deb-systemd-helper --quiet was-enabled kvd.service; then
		deb-systemd-helper enable kvd.service >/dev/null || true
	fi
	[ ! -d /run/systemd/system ] || timeout 120 deb-systemd-invoke start kvd.service || true
fi
