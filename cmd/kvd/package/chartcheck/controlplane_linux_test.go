package chartcheck

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvprove/testaddr"
)

var hasControlPlane = flag.Bool("control-plane", false,
	"install the chart on a real control plane; needs helm, etcd, kube-apiserver and kube-controller-manager")

// controlPlane is etcd, an API server and its controllers on loopback. It has no machines, so pods
// are admitted but never run.
type controlPlane struct {
	t               *testing.T
	dir, url, token string
}

func startControlPlane(t *testing.T) *controlPlane {
	_, port, _ := strings.Cut(testaddr.Free(), ":")
	etcd, peer := "http://"+testaddr.Free(), "http://"+testaddr.Free()
	c := &controlPlane{t: t, dir: t.TempDir(), url: "https://127.0.0.1:" + port, token: rand.Text()}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	der, err := x509.MarshalECPrivateKey(key)
	must(t, err)
	for name, text := range map[string]string{
		"account.key": string(pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der})),
		"tokens":      c.token + ",admin,admin,system:masters\n",
		"kubeconfig": fmt.Sprintf(`{"apiVersion": "v1", "kind": "Config", "current-context": "c",
			"clusters": [{"name": "c", "cluster": {"server": %q, "certificate-authority": "apiserver.crt"}}],
			"users": [{"name": "u", "user": {"token": %q}}],
			"contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}]}`, c.url, c.token),
	} {
		must(t, os.WriteFile(filepath.Join(c.dir, name), []byte(text), 0o600))
	}
	c.start("etcd", "--listen-client-urls", etcd, "--advertise-client-urls", etcd, "--listen-peer-urls", peer,
		"--initial-advertise-peer-urls", peer, "--initial-cluster", "default="+peer, "--unsafe-no-fsync")
	c.start("kube-apiserver", "--etcd-servers", etcd, "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
		"--secure-port", port, "--cert-dir=.", "--endpoint-reconciler-type=none", "--token-auth-file=tokens",
		"--authorization-mode=RBAC", "--service-cluster-ip-range=10.96.0.0/24", "--service-account-issuer", c.url,
		"--service-account-key-file=account.key", "--service-account-signing-key-file=account.key")
	c.await("/readyz", "ok")
	c.start("kube-controller-manager", "--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false",
		"--controllers=resourcequota,statefulset,job,garbagecollector")
	return c
}

func (c *controlPlane) command(name string, args ...string) *exec.Cmd {
	cmd := exec.Command(name, args...)
	cmd.Dir = c.dir
	cmd.Env = []string{"HOME=" + c.dir, "KUBECONFIG=" + filepath.Join(c.dir, "kubeconfig")}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// start runs a program until the test ends.
func (c *controlPlane) start(name string, args ...string) {
	var log strings.Builder
	cmd := c.command(name, args...)
	cmd.Stdout, cmd.Stderr = &log, &log
	must(c.t, cmd.Start())
	c.t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		if c.t.Failed() {
			c.t.Logf("%s: %s", name, log.String()[max(0, log.Len()-1500):])
		}
	})
}

// request returns the response of the API server, and an error unless the request succeeded.
func (c *controlPlane) request(method, path, body string) (string, error) {
	certificates, err := os.ReadFile(filepath.Join(c.dir, "apiserver.crt"))
	if err != nil {
		return "", err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificates)
	client := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	defer client.CloseIdleConnections()
	r, err := http.NewRequest(method, c.url+path, strings.NewReader(body))
	must(c.t, err)
	r.Header.Set("Authorization", "Bearer "+c.token)
	if method == http.MethodPatch {
		r.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := client.Do(r)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode >= 300 {
		err = fmt.Errorf("%s %s: %s", method, path, text)
	}
	return string(text), err
}

func (c *controlPlane) do(method, path, body string) string {
	c.t.Helper()
	text, err := c.request(method, path, body)
	must(c.t, err)
	return text
}

// await returns the object at path when it contains want, which may also be part of an error.
func (c *controlPlane) await(path, want string) string {
	c.t.Helper()
	for end := time.Now().Add(2 * time.Minute); ; time.Sleep(200 * time.Millisecond) {
		text, err := c.request(http.MethodGet, path, "")
		if strings.Contains(text, want) && (err == nil || want == notFound) {
			return text
		}
		if time.Now().After(end) {
			c.t.Fatalf("%s lacks %s: %v %s", path, want, err, text)
		}
	}
}

const notFound = `"NotFound"`

func (c *controlPlane) helm(values string) *exec.Cmd {
	chart, err := filepath.Abs("../chart")
	must(c.t, err)
	return c.command("helm", "upgrade", "--install", "kvd", chart, "--namespace", namespace, "--reuse-values",
		"--set", values)
}

func (c *controlPlane) upgrade(values string) {
	c.t.Helper()
	if out, err := c.helm(values).CombinedOutput(); err != nil {
		c.t.Fatalf("%s: %v: %s", values, err, out)
	}
}

// TestControlPlane checks that every pod of the chart is admitted to a namespace that has a resource
// quota and the restricted Pod Security Standard.
func TestControlPlane(t *testing.T) {
	if !*hasControlPlane {
		t.Skip("enable with -control-plane; needs helm, etcd, kube-apiserver and kube-controller-manager")
	}
	const (
		core = "/api/v1/namespaces/" + namespace
		set  = "/apis/apps/v1/namespaces/" + namespace + "/statefulsets/kvd"
	)
	c := startControlPlane(t)
	c.do("POST", "/api/v1/namespaces", `{"metadata": {"name": "`+namespace+`",
		"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}`)
	c.do("POST", core+"/resourcequotas", `{"metadata": {"name": "q"}, "spec": {"hard": {"requests.cpu": "2050m",
		"requests.memory": "4160Mi", "limits.cpu": "4500m", "limits.memory": "4352Mi"}}}`)
	c.do("POST", "/apis/storage.k8s.io/v1/storageclasses",
		`{"metadata": {"name": "s"}, "provisioner": "none", "allowVolumeExpansion": true}`)
	c.await(core+"/resourcequotas/q", `"used"`)

	c.upgrade("replicas=4,resources.limits.cpu=1,podLabels.team=payments,podAnnotations.owner=payments," +
		"persistence.storageClass=s,backupClaim=shared,restore.url=/backups,restore.at=2026-12-24T06:00:00Z")
	c.await(core+"/pods/kvd-3", `"initContainers"`)

	// A volume grows as the manual describes it. The test plays the provisioner that binds the claim.
	claim := core + "/persistentvolumeclaims/data-kvd-0"
	c.do("PATCH", claim+"/status", `{"status": {"phase": "Bound"}}`)
	c.do("PATCH", claim, `{"spec": {"resources": {"requests": {"storage": "20Gi"}}}}`)
	c.do("DELETE", set, `{"propagationPolicy": "Orphan"}`)
	c.await(set, notFound)
	c.upgrade("persistence.size=20Gi,resources.limits.memory=1Gi")
	c.await(set, `"updatedReplicas":4`) // the pods are adopted, and need no restart

	// The hook's pod has to fit beside all four nodes. The test plays the kubelet that completes it.
	scaleDown := c.helm("replicas=3")
	must(t, scaleDown.Start())
	t.Cleanup(func() { _ = scaleDown.Process.Kill() })
	pods := c.await(core+"/pods?labelSelector=team=payments,job-name=kvd-scale-down", `"owner":"payments"`)
	_, rest, _ := strings.Cut(pods, `"name":"`)
	name, _, _ := strings.Cut(rest, `"`)
	c.do("PATCH", core+"/pods/"+name+"/status", `{"status": {"phase": "Succeeded"}}`)
	must(t, scaleDown.Wait())
	c.await(core+"/pods/kvd-3", notFound)
}
