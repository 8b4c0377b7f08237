package commands

import (
	"strings"
	"testing"
)

func TestLongEntryOfAUserListIsRefused(t *testing.T) {
	short := strings.Repeat(`{"name":"`+strings.Repeat("a", 60)+`"}`, 20_000) // above the limit together
	if users, err := readUsers(strings.NewReader(short)); err != nil || len(users) != 20_000 {
		t.Errorf("%d users, %v", len(users), err)
	}
	long := `{"name":"a","grants":[` + strings.Repeat("{},", 1<<20) + "{}]}"
	if _, err := readUsers(strings.NewReader(long)); err == nil || !strings.Contains(err.Error(), "limit") {
		t.Error(err)
	}
}
