package page

import (
	"context"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// keyView is a Key formatted for the template.
type keyView struct {
	Key
	Asked  string // the user's input
	Values []valueView
}

type valueView struct{ Size, Expires, Text, More string }

// explain looks up the key that the user has entered.
func (p *Page) explain(ctx context.Context, typed string) *keyView {
	v := &keyView{Key: p.o.Key(ctx, typed), Asked: typed}
	for _, x := range v.Key.Values {
		w := valueView{Size: size(float64(x.Bytes))}
		if !x.Expires.IsZero() {
			w.Expires = "expires in " + span(max(time.Until(x.Expires), 0))
		}
		if x.Data != nil {
			text, left := preview(x.Data)
			if w.Text = text; left > 0 {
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
	const most = 2000
	shown := value
	if len(shown) > most {
		shown = shown[:most]
		for i := 1; i < utf8.UTFMax && !utf8.Valid(shown); i++ { // do not split a character
			shown = value[:most-i]
		}
		if !utf8.Valid(shown) {
			shown = value[:most]
		}
	}
	text = string(shown)
	isStrange := func(r rune) bool { return r != '\n' && r != '\t' && !unicode.IsPrint(r) }
	if !utf8.ValidString(text) || strings.ContainsFunc(text, isStrange) {
		text = strconv.Quote(text)
	}
	return text, len(value) - len(shown)
}
