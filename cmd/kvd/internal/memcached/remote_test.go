package memcached

import (
	"reflect"
	"testing"
)

func TestOperationAndResultSurviveEncoding(t *testing.T) {
	sent := &part{operation: &operation{verbIncr, optionsEnd - 1, 1, -2, 3, 4, 5, 6, []byte("v")},
		key: []byte("atomic/k"), result: new(result)}
	request := sent.AppendRequest(nil)
	if got, err := decodePart(request); err != nil || !reflect.DeepEqual(got, sent) {
		t.Errorf("%+v, %v", got, err)
	}
	for n := range len(request) - len(sent.value) {
		if _, err := Decode(request[:n], nil); err == nil {
			t.Errorf("the first %d bytes were accepted", n)
		}
	}
	want := result{flags: 1, size: 2, ttl: -1, cas: 3, value: []byte("42")}
	encoded := want.encode()
	if err := sent.SetResult(encoded); err != nil || !reflect.DeepEqual(*sent.result, want) {
		t.Errorf("%+v, %v", sent.result, err)
	}
	for n := range len(encoded) {
		if sent.SetResult(encoded[:n]) == nil {
			t.Errorf("the first %d bytes of the result were accepted", n)
		}
	}
}

// FuzzRemote checks that whatever is decoded is encoded without a change of meaning.
func FuzzRemote(f *testing.F) {
	seed := part{operation: &operation{verb: verbGet, options: returnsValue}, key: []byte("atomic/k")}
	f.Add(seed.AppendRequest(nil), (&result{size: 1, value: []byte("v")}).encode())
	f.Fuzz(func(t *testing.T, request, encoded []byte) {
		p, err := decodePart(request)
		if err != nil || p.SetResult(encoded) != nil {
			return
		}
		again, err := decodePart(p.AppendRequest(nil))
		if err != nil || again.SetResult(p.result.encode()) != nil || !reflect.DeepEqual(again, p) {
			t.Errorf("%+v became %+v, %v", p, again, err)
		}
	})
}
