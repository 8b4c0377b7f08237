package page

import (
	"context"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// keyView is a Key in words.
type keyView struct {
	Key
	Asked  string // as it was typed
	Values []valueView
}

type valueView struct{ Size, Expires, Text, More string }

// explain says what there is of the key that somebody has typed.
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

// preview returns what a screen has room for of a value, and how many bytes that leaves out. Text
// is shown as it is, all else in quotes as in Go.
func preview(value []byte) (text string, left int) {
	const most = 2000
	shown := value
	if len(shown) > most {
		shown = shown[:most]
		for i := 1; i < utf8.UTFMax && !utf8.Valid(shown); i++ { // it may end amid a character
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
