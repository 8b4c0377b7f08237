package collection

import (
	"fmt"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
)

const (
	storedList = "\x00kvd\x00l\x02\x02ab\x00"
	storedSet  = "\x00kvd\x00z\x02" + "\x00\x00\x00\x00\x00\x00\xf0\xbf\x01b" + "\x00\x00\x00\x00\x00\x00\x04\x40\x01a"
)

func contentOf(value []byte) []byte {
	_, _, content := frontend.TypeOf(value)
	return content
}

func TestStoredFormatsAreStable(t *testing.T) {
	if got := EncodeList([][]byte{[]byte("ab"), nil}); string(got) != storedList {
		t.Errorf("the list is %q", got)
	}
	if got := EncodeSortedSet([]Member{{2.5, []byte("a")}, {-1, []byte("b")}}); string(got) != storedSet {
		t.Errorf("the sorted set is %q", got)
	}
}

func TestEveryTruncationIsDetected(t *testing.T) {
	for content := contentOf([]byte(storedList)); len(content) > 0; {
		content = content[:len(content)-1]
		if list, err := DecodeList(content); err != ErrCorrupt {
			t.Errorf("%q is decoded as %q, %v", content, list, err)
		}
	}
	for content := contentOf([]byte(storedSet)); len(content) > 0; {
		content = content[:len(content)-1]
		if members, err := DecodeSortedSet(content); err != ErrCorrupt {
			t.Errorf("%q is decoded as %v, %v", content, members, err)
		}
	}
}

// FuzzDecode checks that whatever is decoded keeps its elements when it is encoded again.
func FuzzDecode(f *testing.F) {
	f.Add(contentOf([]byte(storedList)))
	f.Add(contentOf([]byte(storedSet)))
	f.Fuzz(func(t *testing.T, content []byte) {
		checkRoundTrip(t, content, DecodeList, EncodeList)
		checkRoundTrip(t, content, DecodeSortedSet, EncodeSortedSet)
	})
}

func checkRoundTrip[T any](t *testing.T, content []byte, decode func([]byte) ([]T, error),
	encode func([]T) []byte) {
	elements, err := decode(content)
	if err != nil || len(content) > MaxBytes/2 {
		return
	}
	want := strings.ReplaceAll(fmt.Sprint(elements), "{-0 ", "{0 ")
	value := encode(elements)
	again, err := decode(contentOf(value))
	if n, _ := Len(content); err != nil || fmt.Sprint(again) != want || n != len(again) {
		t.Errorf("%s becomes %v, %v", want, again, err)
	}
}
