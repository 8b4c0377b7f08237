package page

import (
	"context"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// Key is the result of looking up a key.
type Key struct {
	Name     string // for display
	Error    string // why the lookup is incomplete
	Values   []Value
	IsHidden bool // the viewer may see only the sizes of the values

	// In a cluster:

	Where  string // explains the key's placement and its values
	Copies []Copy
}

// PreviewBytes is how much of a value the page needs: what it shows, and one byte to see that more
// follows.
const PreviewBytes = maxShownBytes + 1

const maxShownBytes = 2000

// Value is one value of a key. Concurrent writes produce several (siblings).
type Value struct {
	Bytes   int
	Expires time.Time // zero: never
	Data    []byte    // the value or its first PreviewBytes; nil if it is hidden
}

// Copy describes what one node stores for a key.
type Copy struct {
	Node    string
	IsOwner bool   // false for a fallback replica
	State   string // of the node
	Has     string // a description of the node's copy
}

// keyView is a Key formatted for the template.
type keyView struct {
	Key
	Input  string // the user's input
	Values []valueView
}

// valueView is a Value formatted for the template. More says how much of it Text omits.
type valueView struct{ Size, Expires, Text, More string }

// explain looks up the key that the user has entered.
func (p *Page) explain(ctx context.Context, typed string) *keyView {
	v := &keyView{Key: p.o.Key(ctx, typed), Input: typed}
	for _, x := range v.Key.Values {
		w := valueView{Size: size(float64(x.Bytes))}
		if !x.Expires.IsZero() {
			w.Expires = "expires in " + span(max(time.Until(x.Expires), 0))
		}
		if x.Data != nil {
			text, left := preview(x.Data)
			left += x.Bytes - len(x.Data)
			w.Text = text
			if left > 0 {
				w.More = size(float64(left)) + " more"
			}
		}
		v.Values = append(v.Values, w)
	}

	return v
}

// preview returns the beginning of a value and the number of bytes omitted. Printable text is
// returned unchanged, and anything else as a quoted Go string.
func preview(value []byte) (text string, left int) {
	shown := value
	if len(shown) > maxShownBytes {
		shown = shown[:maxShownBytes]
		for i := 1; i < utf8.UTFMax && !utf8.Valid(shown); i++ { // do not split a character
			shown = value[:maxShownBytes-i]
		}
		if !utf8.Valid(shown) {
			shown = value[:maxShownBytes]
		}
	}

	text = string(shown)
	isUnprintable := func(r rune) bool { return r != '\n' && r != '\t' && !unicode.IsPrint(r) }
	if !utf8.ValidString(text) || strings.ContainsFunc(text, isUnprintable) {
		text = strconv.Quote(text)
	}
	return text, len(value) - len(shown)
}
