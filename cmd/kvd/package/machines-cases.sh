# The cases that check-machines runs after the tutorial. db1, db2 and db3 are a cluster with
# authentication enabled, app runs an empty standalone node, and db4 does not have the package yet.
config=/etc/kvd/kvd.toml
state() { root "$1" "cat $config; ls /var/lib/kvd; systemctl show -p MainPID kvd"; }
# unchanged CODE TEXT MACHINE COMMAND is like expect, and checks that the command neither
# reconfigures nor restarts the service.
unchanged() {
	local before
	before=$(state "$3")
	expect "$@"
	[ "$(state "$3")" = "$before" ] || fail "$3\$ $4 has changed the service"
}

step "local commands need no flags"
expect 0 n3 db2 'sudo -u kvd kvd node ls'
expect 1 'run the command with sudo' db2 'kvd health'
expect 1 'kvd trust' db2 'sudo kvd get greeting --addr 10.0.0.2:7400'
expect 1 '--config /home/ops/.config/kvd/client.toml' app 'kvd status --addr 10.0.0.2:7400'
expect 0 10.0.0.2 app 'kvd status --addr 10.0.0.2:7400 --config ~/.config/kvd/client.toml'

step "repeated commands change nothing"
unchanged 0 'created n3.invite' db1 'sudo kvd setup init n2=10.0.0.2 n3=10.0.0.3 --client app'
unchanged 0 'n2 is a cluster member' db2 'sudo kvd setup join n2.invite'
expect 0 10.0.0.3:7400 app 'kvd setup client - <app.credentials'
unchanged 2 'configured to join' db2 'sudo kvd setup init'
unchanged 2 'private key of the certificate authority' db2 'sudo kvd setup invite n5=10.0.0.5'
unchanged 2 'already the cluster member n1' db1 'sudo kvd setup join n2.invite'
unchanged 2 'n2 is the name of a node' db1 'sudo kvd setup invite --client n2'
unchanged 2 'with sudo' db1 'kvd setup invite --client reports'
expect 0 '' db1 'sudo kvd setup invite n7=10.0.0.1; sudo systemctl stop kvd'
unchanged 2 'move the directory away' db1 'sed -i "s/10.0.0.1:7400, //" n7.invite; sudo kvd setup join n7.invite'
root db1 'systemctl start kvd'

step "files have the right owners"
expect 0 'created n4.invite' db1 'sudo kvd setup invite n4=10.0.0.4,db4.example.com'
expect 0 'created n5.invite' db1 'sudo kvd node invite n5 --host 10.0.0.5'
expect 0 'ops 600 ops 600 ops 600' db1 'echo $(stat -c "%U %a" n4.invite n5.invite app.credentials)'
expect 0 'created n6.invite' db1 'sudo chown root /var/lib/kvd/data/tls/ca.key; sudo kvd node invite n6
	sudo sh -c "cd /var/lib/kvd/data/tls; rm n6.*; chown kvd ca.key"'
for m in db1 db2; do expect 0 '' $m '[ -z "$(sudo find /var/lib/kvd ! -user kvd)" ]'; done

step "kvd config validates a file beside the running node"
invalid() {
	root db3 "grep -v '^${2%% *} ' $config >/etc/kvd/new.toml; echo '$2' >>/etc/kvd/new.toml"
	unchanged 2 "$1" db3 'sudo kvd config --check --config /etc/kvd/new.toml'
}
invalid 'no such address' 'listen = "10.0.0.2:7400"'
invalid 'belongs to the node n3' 'id = "n7"'
invalid 'cannot write to /srv' 'data = "/srv/kvd"'
root db3 'echo KVD_MEMTABLE=1KiB >/etc/kvd/kvd.env'
unchanged 2 'must be 64KiB' db3 "sudo kvd config --check --config $config"
root db3 'rm /etc/kvd/kvd.env'
unchanged 0 'not fully validated' db3 "kvd config --config $config"
unchanged 2 'not fully validated' db3 "kvd config --check --config $config"

step "a new installation restricts checkpoints"
expect 0 '' db3 'sudo kvd checkpoint /var/lib/kvd/backups/c1'
expect 0 'backup-allow' db3 '! sudo kvd checkpoint /var/lib/kvd/c2'

if [ -s $work/old.deb ]; then
	step "an upgrade keeps the behavior of the old package"
	expect 0 '' db4 'sudo dpkg -i /tmp/old.deb; until kvd put old 1; do sleep 0.1; done'
	expect 0 '' db4 "cp $config old.toml; sudo dpkg -i /tmp/kvd.deb; cmp $config old.toml"
	expect 0 notify db4 'sudo systemctl is-active kvd; sudo systemctl show -p Type kvd'
	expect 0 '' db4 'kvd get old; sudo kvd checkpoint /var/lib/kvd/anywhere; kvd del old'
else
	expect 0 '' db4 'sudo dpkg -i /tmp/kvd.deb'
fi

step "the service reads the environment file, which only root can open"
root db4 'echo KVD_HTTP=127.0.0.1:74\\81 >>/etc/kvd/kvd.env; systemctl restart kvd'
expect 0 '600 root' db4 'curl -fs 127.0.0.1:7481/; stat -c "%a %U" /etc/kvd/kvd.env'
root db4 ': >/etc/kvd/kvd.env; systemctl restart kvd'

step "a join that cannot succeed changes nothing"
root db4 'ip addr add 10.0.1.4/24 dev eth0'
expect 0 '' db4 'scp 10.0.0.1:n[24].invite .; kvd put mine 1'
unchanged 2 'has data' db4 'sudo kvd setup join n4.invite'
expect 0 '' db4 'kvd get mine; kvd del mine'
root db4 'echo KVD_INSECURE_ANY_CLIENT=true >/etc/kvd/kvd.env'
unchanged 2 'would open the cluster' db4 'sudo kvd setup join n4.invite'
unchanged 2 'would open the cluster' db4 'sudo kvd setup init --address 10.0.0.4'
root db4 'rm /etc/kvd/kvd.env'
unchanged 2 'the invitation is for 10.0.0.2' db4 'sudo kvd setup join n2.invite'
unchanged 2 'n2 is already running' db4 'sudo kvd setup join n2.invite --address 10.0.0.4'
unchanged 2 'corrupt or truncated' db4 'head -c 900 n4.invite | sudo kvd setup join -'
# Packets to a wrong link-layer address are dropped silently, as by a firewall.
root db4 'for n in 1 2 3; do ip neigh replace 10.0.0.$n lladdr 02:00:00:00:00:01 dev eth0; done'
unchanged 1 'kvd uses UDP' db4 'sudo kvd setup join n4.invite --timeout 300ms'
root db4 'for n in 1 2 3; do ip neigh del 10.0.0.$n dev eth0; done'

step "a stopped service with two addresses joins, and its certificate has its names"
root db4 "systemctl disable -q --now kvd; echo 'http = \"10.0.0.4:7480\"' >>$config"
expect 1 'stopped or still starting' db4 'sudo kvd health'
expect 0 'n4 is a cluster member at 10.0.0.4:7400' db4 'sudo kvd setup join - <n4.invite'
expect 0 enabled db4 'sudo systemctl is-enabled kvd'
curl='curl -sS --cacert ca.pem --cert app.pem --key app.key'
expect 0 '' app "cd .config/kvd/tls; $curl https://10.0.0.4:7480/
	$curl --resolve db4.example.com:7480:10.0.0.4 https://db4.example.com:7480/"

step "a node that has lost its data rejoins" # n4 is no voter, so the next step has a majority
expect 0 hello db4 'sudo systemctl stop kvd; sudo rm -r /var/lib/kvd/data; sudo systemctl start kvd
	until sudo kvd get greeting; do sleep 0.2; done'

step "the first node rejoins after losing its data and its certificates"
root db1 'cat /var/lib/kvd/data/tls/ca.key' >$work/db3/root/tmp/ca.key
expect 0 '' db3 'sudo install -o kvd -m 600 /tmp/ca.key /var/lib/kvd/tls; sudo kvd setup invite n1=10.0.0.1
	scp n1.invite 10.0.0.1:'
expect 1 '' db1 'sudo systemctl stop kvd; sudo rm -r /var/lib/kvd/data; sudo systemctl start kvd'
expect 0 hello db1 'sudo kvd setup join n1.invite; until sudo kvd get greeting; do sleep 0.2; done'

step "a standalone node with data and users becomes a first member"
root app 'ip addr add 10.0.1.9/24 dev eth0'
expect 0 '' app 'sudo kvd user add ops --admin; sudo kvd auth enable'
expect 0 '' db3 'sudo kvd setup invite n9=10.0.0.9; scp n9.invite 10.0.0.9:'
unchanged 2 'has authentication enabled' app 'sudo kvd setup join n9.invite'
root app 'systemctl stop kvd'
unchanged 2 'the data of a standalone node' app 'sudo kvd setup join n9.invite'
expect 0 '' app 'sudo systemctl start kvd; sudo kvd put mine kept'
expect 0 kept app 'sudo kvd health; sudo -u kvd kvd get mine'
expect 6 'run the command with sudo' app 'HOME=/tmp/other kvd get mine'
expect 6 '' app 'sudo kvd get mine --addr 127.0.0.1:7400'
unchanged 2 'this machine has 10.0.0.9, 10.0.1.9' app 'sudo kvd setup init'
unchanged 2 'add --yes' app 'sudo kvd setup init n2=10.0.1.4'
expect 0 'n1 is a cluster member at 10.0.1.9:7400' app 'sudo kvd setup init n2=10.0.1.4 --yes --host kv.example.com --zone rack1'
expect 0 rack1 app 'sudo kvd node ls'
expect 0 kept app 'sudo kvd get mine'
root app "echo 'http = \"10.0.1.9:7480\"' >>$config; systemctl restart kvd"
curl='sudo curl -sS --cacert /var/lib/kvd/data/tls/ca.pem'
expect 0 '' app "$curl https://10.0.1.9:7480/; $curl --resolve kv.example.com:7480:10.0.1.9 https://kv.example.com:7480/"
