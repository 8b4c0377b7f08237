#!/bin/sh
# Data in /var/lib/kvd is never deleted. A purge removes the user kvd only if there is no data.
set -e
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
if [ "$1" = purge ]; then
	! command -v deb-systemd-helper >/dev/null || deb-systemd-helper purge kvd.service >/dev/null || true
	rm -f /etc/kvd/kvd.toml
	rmdir /etc/kvd /var/lib/kvd/backups 2>/dev/null || true
	if [ -z "$(ls -A /var/lib/kvd 2>/dev/null)" ]; then
		rm -rf /var/lib/kvd
		! id kvd >/dev/null 2>&1 || userdel kvd || true
	fi
fi
