package chartcheck

import (
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

// kubelet runs pods. Each has a network namespace with a new IP address, and a root directory that
// holds only the binary, the C library and the mounts of its spec. It must run in the sandbox of
// TestChart, which owns all mounts, namespaces and processes.
type kubelet struct {
	t        *testing.T
	api      *apiServer
	dir, kvd string
	started  int // number of pods so far
}

func newKubelet(t *testing.T, api *apiServer, dir, kvd string) *kubelet {
	k := &kubelet{t: t, api: api, dir: dir, kvd: kvd}
	must(t, syscall.Mount("tmpfs", "/run", "tmpfs", 0, "")) // for "ip netns"
	for name, text := range map[string]string{"hosts": "", "resolv.conf": "nameserver 127.0.0.1\n",
		"nsswitch.conf": "hosts: files\n"} {
		must(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
		must(t, syscall.Mount(filepath.Join(dir, name), "/etc/"+name, "", syscall.MS_BIND, ""))
	}
	k.ip("link add pods type bridge", "addr add 10.77.0.254/24 dev pods", "link set pods up")
	return k
}

func (k *kubelet) ip(commands ...string) {
	for _, c := range commands {
		if out, err := exec.Command("ip", strings.Fields(c)...).CombinedOutput(); err != nil {
			k.t.Fatalf("ip %s: %v: %s", c, err, out)
		}
	}
}

// setHosts replaces the DNS records. It overwrites the file in place, because it is mounted.
func (k *kubelet) setHosts(records string) {
	f, err := os.OpenFile(filepath.Join(k.dir, "hosts"), os.O_WRONLY, 0)
	must(k.t, err)
	defer f.Close()
	_, err = fmt.Fprintf(f, "%-4000s\n", "127.0.0.1 localhost\n"+records)
	must(k.t, err)
}

func (k *kubelet) bind(from, to string, isReadOnly bool) {
	info, err := os.Stat(from)
	must(k.t, err)
	if info.IsDir() {
		must(k.t, os.MkdirAll(to, 0o755))
	} else {
		must(k.t, os.MkdirAll(filepath.Dir(to), 0o755))
		must(k.t, os.WriteFile(to, nil, 0o644))
	}
	must(k.t, syscall.Mount(from, to, "", syscall.MS_BIND, ""))
	if isReadOnly {
		must(k.t, syscall.Mount("", to, "", syscall.MS_BIND|syscall.MS_REMOUNT|syscall.MS_RDONLY, ""))
	}
}

// volume returns the directory of a persistent volume claim.
func (k *kubelet) volume(claim string) string { return filepath.Join(k.dir, claim) }

type pod struct {
	k                     *kubelet
	name, ip, netns, root string
	spec                  podSpec
	labels                map[string]string

	failures atomic.Int32 // exits with a code other than 0 before the pod was deleted
	done     chan struct{}
	mu       sync.Mutex
	process  *os.Process
	deleted  bool
}

func (k *kubelet) createPod(name string, spec podSpec, labels map[string]string) *pod {
	k.started++
	p := &pod{k: k, name: name, spec: spec, labels: labels, ip: fmt.Sprint("10.77.0.", k.started),
		netns: fmt.Sprint("pod", k.started), done: make(chan struct{})}
	p.root = filepath.Join(k.dir, p.netns)
	k.ip("netns add "+p.netns, "link add "+p.netns+" type veth peer name eth0 netns "+p.netns,
		"link set "+p.netns+" master pods up", "-n "+p.netns+" addr add "+p.ip+"/24 dev eth0",
		"-n "+p.netns+" link set eth0 up", "-n "+p.netns+" link set lo up")
	must(k.t, os.Mkdir(p.root, 0o755))
	must(k.t, syscall.Mount("tmpfs", p.root, "tmpfs", 0, "mode=755"))
	k.bind(k.kvd, p.root+"/usr/bin/kvd", true)
	for _, path := range []string{"/lib", "/lib64", "/etc/hosts", "/etc/resolv.conf", "/etc/nsswitch.conf"} {
		if _, err := os.Stat(path); err == nil {
			k.bind(path, p.root+path, true)
		}
	}
	k.bind("/proc", p.root+"/proc", false)
	for _, m := range spec.Containers[0].VolumeMounts {
		k.bind(p.prepareVolume(m.Name), p.root+m.MountPath, m.ReadOnly)
	}
	if spec.Containers[0].SecurityContext.ReadOnlyRootFilesystem {
		must(k.t, syscall.Mount("", p.root, "", syscall.MS_REMOUNT|syscall.MS_RDONLY, ""))
	}
	return p
}

// prepareVolume returns the directory of a Secret or a claim, with the modes that Kubernetes sets.
func (p *pod) prepareVolume(name string) string {
	t, group := p.k.t, p.spec.SecurityContext.FSGroup
	claim := name + "-" + p.name
	for _, v := range p.spec.Volumes {
		if v.Name != name {
			continue
		}
		if v.PersistentVolumeClaim.ClaimName != "" {
			claim = v.PersistentVolumeClaim.ClaimName
			break
		}
		dir := p.root + "-" + name
		must(t, os.MkdirAll(dir+"/..data", 0o755))
		for key, encoded := range p.k.api.get("Secret", v.Secret.SecretName).Data {
			content, err := base64.StdEncoding.DecodeString(encoded)
			must(t, err)
			must(t, os.WriteFile(dir+"/..data/"+key, content, v.Secret.DefaultMode))
			must(t, os.Chown(dir+"/..data/"+key, 0, group))
			must(t, os.Symlink("..data/"+key, dir+"/"+key))
		}
		return dir
	}
	dir := p.k.volume(claim)
	must(t, os.MkdirAll(dir+"/lost+found", 0o700))
	must(t, os.Chown(dir, 0, group))
	must(t, os.Chmod(dir, 0o775|os.ModeSetgid))
	return dir
}

// command returns a process in the pod's container, with the environment as it is at this moment.
func (p *pod) command(args ...string) *exec.Cmd { return p.commandIn(p.spec.Containers[0], args) }

// commandIn is command for any container of the pod. All of them have the mounts of the first.
func (p *pod) commandIn(c container, args []string) *exec.Cmd {
	user := p.spec.SecurityContext
	cmd := exec.Command("ip", append([]string{"netns", "exec", p.netns, "chroot",
		fmt.Sprintf("--userspec=+%d:+%d", user.RunAsUser, user.RunAsGroup),
		fmt.Sprintf("--groups=+%d", user.FSGroup), p.root}, args...)...)
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin",
		"KVD_DATA=/data/kvd", "HOME=/data", "TMPDIR=/data"} // as in the image
	var references []string
	for _, e := range c.Env {
		value := strings.NewReplacer(references...).Replace(e.Value)
		switch from := e.ValueFrom; {
		case from == nil:
		case from.ConfigMapKeyRef.Name != "":
			value = p.k.api.get("ConfigMap", from.ConfigMapKeyRef.Name).Data[from.ConfigMapKeyRef.Key]
		case from.FieldRef.FieldPath == "metadata.name":
			value = p.name
		default:
			value = p.labels[strings.TrimSuffix(strings.TrimPrefix(from.FieldRef.FieldPath, "metadata.labels['"), "']")]
		}
		cmd.Env, references = append(cmd.Env, e.Name+"="+value), append(references, "$("+e.Name+")", value)
	}
	for i, arg := range cmd.Args {
		cmd.Args[i] = strings.NewReplacer(references...).Replace(arg)
	}
	return cmd
}

func (p *pod) mainCommand() *exec.Cmd {
	c := p.spec.Containers[0]
	return p.command(append(append([]string{}, c.Command...), c.Args...)...)
}

func (p *pod) logPath() string { return p.root + "-" + p.name + ".log" }

func (p *pod) hasLogged(text string) bool {
	log, _ := os.ReadFile(p.logPath())
	return strings.Contains(string(log), text)
}

// start runs the init containers, and then the container with the restart policy Always.
func (p *pod) start() {
	for _, c := range p.spec.InitContainers {
		if out, err := p.commandIn(c, slices.Concat(c.Command, c.Args)).CombinedOutput(); err != nil {
			p.k.t.Fatalf("init container of %s: %v: %s", p.name, err, out)
		}
	}
	log, err := os.Create(p.logPath())
	must(p.k.t, err)
	go func() {
		defer close(p.done)
		defer log.Close()
		for ; ; time.Sleep(time.Second) {
			cmd := p.mainCommand()
			cmd.Stdout, cmd.Stderr = log, log
			p.mu.Lock()
			if p.deleted {
				p.mu.Unlock()
				return
			}
			err := cmd.Start()
			p.process = cmd.Process
			p.mu.Unlock()
			if err == nil {
				err = cmd.Wait()
			}
			if p.isDeleted() {
				return
			}
			if err != nil {
				p.failures.Add(1)
			}
		}
	}()
}

func (p *pod) isDeleted() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.deleted
}

// delete ends the container and releases the IP address. SIGTERM is preceded by the preStop hook.
func (p *pod) delete(signal syscall.Signal) {
	if signal == syscall.SIGTERM {
		time.Sleep(time.Duration(p.spec.Containers[0].Lifecycle.PreStop.Sleep.Seconds) * time.Second)
	}
	p.mu.Lock()
	if p.deleted = true; p.process != nil {
		_ = p.process.Signal(signal) // it may have exited
	}
	p.mu.Unlock()
	select {
	case <-p.done:
	case <-time.After(time.Duration(p.spec.TerminationGracePeriodSeconds) * time.Second):
		p.k.t.Fatalf("%s did not stop within its grace period", p.name)
	}
	p.k.ip("link del " + p.netns)
}

// get sends a request to a named port, as a probe does. The status is 0 if there is no response.
func (p *pod) get(port, path string) (status int, body string) {
	for _, x := range p.spec.Containers[0].Ports {
		if x.Name != port {
			continue
		}
		client := http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
		r, err := client.Get(fmt.Sprintf("http://%s:%d%s", p.ip, x.ContainerPort, path))
		if err != nil {
			return 0, err.Error()
		}
		defer r.Body.Close()
		text, _ := io.ReadAll(r.Body)
		return r.StatusCode, string(text)
	}
	return 0, "no such port"
}

// fails returns "" if the probe passes, and otherwise the response.
func (p *pod) fails(x probe) string {
	if status, body := p.get(x.HTTPGet.Port, x.HTTPGet.Path); status != http.StatusOK {
		return fmt.Sprintf("%s: %d %s", p.name, status, body)
	}
	return ""
}

func (p *pod) notReady() string { return p.fails(p.spec.Containers[0].ReadinessProbe) }
func (p *pod) notLive() string  { return p.fails(p.spec.Containers[0].LivenessProbe) }
