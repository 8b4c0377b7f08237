# After the tutorial, check-machines runs the section "All machines are lost" of docs/backup.md: first
# with a complete backup, and then with one that lacks a member.
backups=/var/lib/kvd/backups
rebuilding=$(commands backup.md '### Rebuilding the cluster')

mount_backups() { root "$1" "mount --bind /media/backups $backups && chown kvd: $backups"; }

# lose_machines replaces the nodes by new machines that have only the package.
lose_machines() {
	for m in db1 db2 db3; do
		ip link del $m
		kill -9 "${init[$m]}"
		timeout 30 tail -s 0.1 --pid "${init[$m]}" -f /dev/null
		umount -R $work/$m/root
		rm -rf ${work:?}/$m
	done
	for m in db1 db2 db3; do
		prepare $m
		boot $m
		expect 0 '' $m 'sudo dpkg -i /tmp/kvd.deb'
		mount_backups $m
	done
}

contents() { user app 'kvd export --jsonl - | sort' && user db1 'sudo kvd user ls -o json'; }

# verify CONTENTS checks the data, the users and the backups of the rebuilt cluster.
verify() {
	[ "$(contents)" = "$1" ] || fail "the data or the users differ"
	expect 6 '' app 'kvd user add intruder --admin'
	expect 0 '' db1 "sudo kvd backup verify $backups"
	expect 0 '' db1 "umask 077; sudo kvd backup prune $backups --keep 1; sudo kvd health"
	expect 0 '' db1 "[ -z \"\$(sudo find $backups ! -user kvd; sudo kvd backup ls $backups | grep history)\" ]"
}

step "keep the backups, settings and certificates outside the cluster"
for m in db1 db2 db3; do mount_backups $m; done
expect 0 '' app '{ echo key,value; seq -f "order/%.0f,paid" 1000; } >orders.csv; kvd import orders.csv
	kvd txn --put "atomic/{a}x=1" --put "atomic/{a}y=2"'
follow "$(commands backup.md '### What to keep outside the cluster')"
expect 0 '' db1 "until sudo kvd backup verify $backups; do sleep 1; done"
saved=$(contents)
[[ $saved = *order/1000*ops* ]] || fail "the data or the users are missing: $saved"

step "lose all machines, and rebuild the cluster"
lose_machines
follow "$rebuilding"
verify "$saved"

step "lose them again, after a backup that lacks n3"
root db3 'systemctl stop kvd'
expect 0 '' app 'kvd put late 1; kvd del order/7; kvd incr atomic/late'
expect 0 n3 db1 "sleep 1; ! sudo kvd backup $backups"
moment=$(user db1 "sudo kvd backup ls $backups -o raw | tail -1 | cut -f 1")
saved=$(contents)
lose_machines
follow "$(sed "/node recover/,\$d; /^db3/d; /kvd restore/s/\$/ --at $moment/" <<<"$rebuilding")" 'db1 db2'
follow "$(commands backup.md '### A backup that lacks one member')"
follow "$(sed '1,/node recover/d' <<<"$rebuilding")"
verify "$saved"
