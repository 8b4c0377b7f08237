package backup

import (
	"strings"
	"testing"
)

func TestRestoreRefusesAnOversizedCurrentBeforeReadingIt(t *testing.T) {
	p := &Part{Files: []File{{Name: currentName, Object: "large", Bytes: 1 << 40}}}
	_, err := beginRestore(t.Context(), nil, p, t.TempDir(), new(Progress))
	if err == nil || !strings.Contains(err.Error(), "corrupt") {
		t.Errorf("got %v", err)
	}
}
