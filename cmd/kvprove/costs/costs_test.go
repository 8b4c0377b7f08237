package costs

import (
	"slices"
	"testing"
)

func TestRiseOfMoreThanFivePercentFails(t *testing.T) {
	accepted := Counts{"lower": 100, "within": 100, "above": 100, "free": 0}
	got := Counts{"lower": 50, "within": 104.9, "above": 105.1, "free": 0.1, "new": 0}
	if names := got.above(accepted); !slices.Equal(names, []string{"above", "free", "new"}) {
		t.Errorf("these counts fail: %v", names)
	}
}
