package web

import (
	"encoding/json"
	"maps"
	"net/http"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/jsonform"
)

func hasKey(path string) bool { return path == pathOfKey || path == pathOfCounter }

type parameter struct {
	Ref      string `json:"$ref"`
	Name, In string
}

type description struct {
	Paths map[string]map[string]struct {
		Parameters []parameter
		Security   *[]any
	}
	Components struct {
		Parameters map[string]parameter
		Schemas    map[string]struct{ Properties map[string]any }
	}
}

func servedDescription(t *testing.T) (doc description) {
	d, _ := testServer(Options{})
	w := connect(d, "").do(sample{method: "GET", target: pathOfOpenAPI})
	if err := json.Unmarshal(w.Body.Bytes(), &doc); err != nil || w.Code != http.StatusOK {
		t.Fatal(w.Code, err)
	}
	return doc
}

func TestOpenAPIDescribesTheRoutes(t *testing.T) {
	doc := servedDescription(t)
	described, routed := map[string][]string{}, map[string][]string{}
	for path, operations := range doc.Paths {
		for method, op := range operations {
			var facts []string
			for _, p := range op.Parameters {
				if p.Ref != "" {
					p = doc.Components.Parameters[strings.TrimPrefix(p.Ref, "#/components/parameters/")]
				}
				if p.In != "header" {
					facts = append(facts, p.In+":"+p.Name)
				}
			}
			if op.Security != nil {
				facts = append(facts, "public")
			}
			described[strings.ToUpper(method)+" "+path] = slices.Sorted(slices.Values(facts))
		}
	}
	for _, route := range routes {
		var facts []string
		for _, name := range route.parameters {
			facts = append(facts, "query:"+name)
		}
		if hasKey(route.path) {
			route.path, facts = route.path+"{key}", append(facts, "path:key")
		}
		if route.need == frontend.Nothing {
			facts = append(facts, "public")
		}
		for _, method := range route.methods {
			routed[method+" "+route.path] = slices.Sorted(slices.Values(facts))
		}
	}
	if !reflect.DeepEqual(described, routed) {
		t.Errorf("openapi.json has\n%v\nbut the routes are\n%v", described, routed)
	}
}

func TestOpenAPIReferencesResolve(t *testing.T) {
	var doc struct{ Components map[string]map[string]any }
	if err := json.Unmarshal(openAPI, &doc); err != nil {
		t.Fatal(err)
	}
	for _, m := range regexp.MustCompile(`"#/components/(\w+)/([^"]+)"`).FindAllStringSubmatch(string(openAPI), -1) {
		if doc.Components[m[1]][m[2]] == nil {
			t.Errorf("%s does not exist", m[0])
		}
	}
}

func TestOpenAPISchemasHaveTheFieldsOfTheCode(t *testing.T) {
	want := map[string][]string{}
	for name, v := range map[string]any{"Error": failure{}, "Pair": jsonform.ValuesJSON{},
		"TxnResult": jsonform.TxnResultJSON{}, "KeyState": jsonform.KeyStateJSON{},
		"ReadResult": jsonform.ReadJSON{}, "Change": changeLine{}, "BatchEnd": jsonform.BatchEndJSON{}} {
		for _, f := range reflect.VisibleFields(reflect.TypeOf(v)) {
			if tag, _, _ := strings.Cut(f.Tag.Get("json"), ","); tag != "" {
				want[name] = append(want[name], tag)
			}
		}
	}
	for name, text := range map[string]string{"Txn": `{"?":1}`, "Check": `{"checks":[{"?":1}]}`,
		"Read": `{"reads":[{"?":1}]}`, "Write": `{"writes":[{"?":1}]}`} {
		_, err := jsonform.ParseTxn([]byte(text))
		_, fields, _ := strings.Cut(err.Error(), "valid fields: ")
		want[name] = strings.Split(fields, ", ")
	}
	for name, schema := range servedDescription(t).Components.Schemas {
		got := slices.Sorted(maps.Keys(schema.Properties))
		if slices.Sort(want[name]); !slices.Equal(got, want[name]) {
			t.Errorf("%s has the fields %v, want %v", name, got, want[name])
		}
	}
}
