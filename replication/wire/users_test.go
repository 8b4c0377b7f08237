package wire

import (
	"bytes"
	"testing"

	"kvd/replication/access"
)

func TestInvalidUsersRequestsAreRejected(t *testing.T) {
	for _, text := range []string{``, `{}x`, `{"list":true,"name":"a"}`, `{"after":"a"}`,
		`{"change":{"do":"grant","until":1}}`, `{"change":{"token_hash":"00"}}`,
		`{"change":{"grants":[{"rights":"all"}]}}`} {
		if _, err := DecodeUsersRequest(append([]byte{byte(KindUsers)}, text...)); err == nil {
			t.Errorf("%s is accepted", text)
		}
	}
}

func FuzzDecodeUsersRequest(f *testing.F) {
	f.Add(`{"list":true,"after":"a"}`)
	f.Add(`{"change":{"do":"add","users":[{"name":"a","grants":[{"prefix":"YQ==","rights":"read"}]}]}}`)
	f.Fuzz(func(t *testing.T, text string) {
		r, err := DecodeUsersRequest(append([]byte{byte(KindUsers)}, text...))
		if err != nil {
			return
		}
		if r.Change != nil {
			if _, err := new(access.Policy).Apply(*r.Change); err != nil {
				return
			}
		}
		msg := r.AppendTo(nil)
		if again, err := DecodeUsersRequest(msg); err != nil || !bytes.Equal(again.AppendTo(nil), msg) {
			t.Errorf("%s does not survive encoding: %v", text, err)
		}
	})
}
