package jsonform

import (
	"strings"
	"testing"
)

func TestErrorForDeepNestingNamesTheLimit(t *testing.T) {
	for levels, isTooDeep := range map[int]bool{10_000: false, 10_001: true} {
		text := []byte(`{"reads":` + strings.Repeat("[", levels-1) + strings.Repeat("]", levels-1))
		_, ofTxn := ParseTxn(text)
		for _, err := range []error{ofTxn, notJSON(text)} {
			if strings.Contains(err.Error(), "the limit is 10,000 levels") != isTooDeep {
				t.Errorf("%d levels: %v", levels, err)
			}
		}
	}
}
