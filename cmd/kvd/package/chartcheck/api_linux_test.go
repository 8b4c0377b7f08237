package chartcheck

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"go.yaml.in/yaml/v3"
)

const namespace = "shop"

// object is a rendered manifest, with the fields that the check acts on.
type object struct {
	Kind     string
	Metadata struct {
		Name        string
		Annotations map[string]string
	}
	Data map[string]string
	Spec struct {
		Replicas                 int
		ServiceName              string
		PodManagementPolicy      string
		PublishNotReadyAddresses bool
		Template                 struct{ Spec podSpec }
		VolumeClaimTemplates     []struct{ Metadata struct{ Name string } }
	}
	raw json.RawMessage
}

type podSpec struct {
	SecurityContext               struct{ RunAsUser, RunAsGroup, FSGroup int }
	TerminationGracePeriodSeconds int
	InitContainers, Containers    []container
	Volumes                       []struct {
		Name   string
		Secret struct {
			SecretName  string
			DefaultMode os.FileMode
		}
		PersistentVolumeClaim struct{ ClaimName string }
	}
}

type container struct {
	Command, Args []string
	Env           []struct {
		Name, Value string
		ValueFrom   *struct {
			FieldRef        struct{ FieldPath string }
			ConfigMapKeyRef struct{ Name, Key string }
		}
	}
	Ports []struct {
		Name          string
		ContainerPort int
	}
	LivenessProbe, ReadinessProbe probe
	Lifecycle                     struct {
		PreStop struct{ Sleep struct{ Seconds int } }
	}
	SecurityContext struct{ ReadOnlyRootFilesystem bool }
	VolumeMounts    []struct {
		Name, MountPath string
		ReadOnly        bool
	}
}

type probe struct {
	HTTPGet struct{ Path, Port string }
}

// apiServer stores the applied objects, and serves them to Helm's lookup function.
type apiServer struct {
	t          *testing.T
	kubeconfig string

	mu      sync.Mutex
	objects map[string]*object // by resource/name
}

// apiGroups lists the kinds that the chart uses.
var apiGroups = map[string][]string{"v1": {"Secret", "ConfigMap", "Service", "ServiceAccount"},
	"apps/v1": {"StatefulSet", "Deployment"}, "batch/v1": {"Job"}, "policy/v1": {"PodDisruptionBudget"}}

func resourceOf(kind string) string { return strings.ToLower(kind) + "s" }

func newAPIServer(t *testing.T, dir string) *apiServer {
	a := &apiServer{t: t, kubeconfig: filepath.Join(dir, "kubeconfig"), objects: map[string]*object{}}
	server := httptest.NewServer(a)
	t.Cleanup(server.Close)
	must(t, os.WriteFile(a.kubeconfig, fmt.Appendf(nil, `{"apiVersion": "v1", "kind": "Config",
		"clusters": [{"name": "c", "cluster": {"server": %q}}], "current-context": "c",
		"contexts": [{"name": "c", "context": {"cluster": "c"}}]}`, server.URL), 0o600))
	return a
}

func (a *apiServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	type fields = map[string]any
	var body any
	var list []fields
	group := strings.TrimPrefix(strings.TrimPrefix(r.URL.Path, "/apis/"), "/api/")
	_, key, _ := strings.Cut(r.URL.Path, "/namespaces/"+namespace+"/")
	a.mu.Lock()
	defer a.mu.Unlock()
	w.Header().Set("Content-Type", "application/json")
	switch {
	case r.URL.Path == "/version":
		body = fields{"major": "1", "minor": "35", "gitVersion": "v1.35.0"}
	case r.URL.Path == "/api":
		body = fields{"kind": "APIVersions", "versions": []string{"v1"}}
	case r.URL.Path == "/apis":
		for groupVersion := range apiGroups {
			if name, version, ok := strings.Cut(groupVersion, "/"); ok {
				v := fields{"groupVersion": groupVersion, "version": version}
				list = append(list, fields{"name": name, "versions": []fields{v}, "preferredVersion": v})
			}
		}
		body = fields{"kind": "APIGroupList", "groups": list}
	case apiGroups[group] != nil:
		for _, kind := range apiGroups[group] {
			list = append(list, fields{"name": resourceOf(kind), "kind": kind, "namespaced": true,
				"verbs": []string{"get"}})
		}
		body = fields{"kind": "APIResourceList", "groupVersion": group, "resources": list}
	case a.objects[key] != nil:
		body = a.objects[key].raw
	default:
		w.WriteHeader(http.StatusNotFound)
		body = fields{"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}
	}
	_ = json.NewEncoder(w).Encode(body)
}

// template returns the command that renders the chart with access to this server.
func (a *apiServer) template(values ...string) *exec.Cmd {
	cmd := exec.Command("helm", "template", "kvd", "../chart", "--namespace", namespace, "--dry-run=server",
		"--is-upgrade", "--disable-openapi-validation", "--set", strings.Join(values, ","))
	cmd.Env = []string{"KUBECONFIG=" + a.kubeconfig, "HOME=" + filepath.Dir(a.kubeconfig)}
	return cmd
}

// render returns the objects that "helm upgrade --install" would apply.
func (a *apiServer) render(values ...string) (all []*object) {
	cmd := a.template(values...)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	must(a.t, err)
	for d := yaml.NewDecoder(bytes.NewReader(out)); ; {
		var document map[string]any
		if err = d.Decode(&document); errors.Is(err, io.EOF) {
			return all
		}
		must(a.t, err)
		o := new(object)
		o.raw, err = json.Marshal(document)
		must(a.t, errors.Join(err, json.Unmarshal(o.raw, o)))
		all = append(all, o)
	}
}

func (a *apiServer) apply(o *object) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.objects[resourceOf(o.Kind)+"/"+o.Metadata.Name] = o
}

// get returns an applied object, or nil.
func (a *apiServer) get(kind, name string) *object {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.objects[resourceOf(kind)+"/"+name]
}
