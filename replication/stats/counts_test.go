package stats_test

import (
	"reflect"
	"testing"

	"kvd/replication/stats"
)

func TestAddCountsCoversEveryCounter(t *testing.T) {
	var n, sum stats.Counts
	for _, field := range reflect.ValueOf(&n).Elem().Fields() {
		if field.Kind() == reflect.Array {
			field = field.Index(field.Len() - 1)
		}
		field.SetUint(1)
	}
	if stats.AddCounts(&sum, &n); sum != n {
		t.Errorf("the sum is %+v, want %+v", sum, n)
	}
}
