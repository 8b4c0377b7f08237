package wire

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"kvd/lsm/kv"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// describeCause names everything that Cause reports for err.
func describeCause(err error) string {
	var names []string
	cause := Cause(err)
	for name, sentinel := range map[string]error{
		"unsupported": errors.ErrUnsupported, "option": ErrUnknownOption, "expiry": ErrExpiryPassed,
		"plan": ErrOutdatedPlan, "limit": ErrChangeLimit, "loss": ErrDataLoss,
		"stall": kv.ErrDiskStalled, "majority": ring.ErrNoMajority, "leader": ErrNoLeader,
	} {
		if errors.Is(cause, sentinel) {
			names = append(names, name)
		}
	}
	if _, ok := errors.AsType[*MessageError](cause); ok {
		names = append(names, "malformed")
	}
	if _, ok := errors.AsType[*version.ContextError](cause); ok {
		names = append(names, "context")
	}
	if _, ok := errors.AsType[*ring.LevelError](cause); ok {
		names = append(names, "level")
	}
	slices.Sort(names)
	return strings.Join(names, " ")
}

// checkCause checks the cause of a response in each form in which callers see its error.
func checkCause(t *testing.T, response []byte, want string) {
	t.Helper()
	_, err := DecodeResponse(response)
	forms := []error{err, fmt.Errorf("n1: %w", err)}
	isChange := slices.Contains([]string{"unsupported", "option", "plan", "limit", "loss"}, want)
	if isChange {
		forms = append(forms, &ring.ChangeError{Reason: err.Error()})
	}
	for _, form := range forms {
		if got := describeCause(form); got != want {
			t.Errorf("%T %q has the cause %q, want %q", form, form, got, want)
		}
	}
}

// These texts are what released nodes send. Rows may be added, but never changed.
func TestCauseOfReleasedTexts(t *testing.T) {
	for _, c := range []struct {
		status     Status
		text, want string
	}{
		// Since b97497d.
		{StatusBadRequest, "replication: malformed kind(17) message: unknown kind", "malformed unsupported"},
		{StatusBadRequest, "replication: malformed write message: unknown flags", "malformed option"},
		{StatusBadRequest, "replication: malformed get message: trailing bytes", "malformed"},
		{StatusBadRequest, "replication: context: too short (1 bytes)", "context"},
		{StatusBadRequest, "replication: consistency 5 of 3 replicas", "level"},
		// Since ac710e0.
		{StatusBadRequest, "a value cannot expire at 2001-01-01T00:00:00Z, which is past", "expiry"},
		{StatusBadRequest, `there is no change "bucket"`, "unsupported"},
		{StatusBadRequest, "the cluster has changed since the plan was made: look at it again", "plan"},
		{StatusBadRequest, "Bring one of the lost nodes back, or accept the loss", "loss"},
		{StatusFailed, "replication: nothing was changed: too few voters answer", "majority"},
		// Since 9e9e5509.
		{StatusBadRequest, "replication: consistency level 5 cannot be met with 3 replicas", "level"},
		{StatusBadRequest, "a standalone node has one replica, but the consistency level requires 2", "level"},
		{StatusBadRequest, `this version supports no change "explode"`, "unsupported"},
		{StatusBadRequest, `unknown setting "feed/cfg"`, "option"},
		{StatusBadRequest, "the cluster has changed since the plan was made; review the new plan", "plan"},
		{StatusBadRequest, "a cluster has at most 64 settings", "limit"},
		{StatusBadRequest, "restore copies from a single epoch, or accept the loss", "loss"},
		{StatusTxnUnsupported, "transactions are not available: nothing was changed: too few voters answer",
			"majority"},
		// Since 06f193e9.
		{StatusBadRequest, "at most 32 buckets can have a change feed", "limit"},
		{StatusBadRequest, "at most 16 buckets can be caches", "limit"},
		{StatusBadRequest, "cache buckets: the feature needs feature level 9, but these members hold a " +
			"lower level: n1; restart them without --max-feature-level", "limit"},
		{StatusSuspended, "writes are suspended: disk stalled on n1; use another node", "stall"},
		// Since version 2.0.
		{StatusOverloaded, "overloaded: the write has waited too long for a leader of its partition", "leader"},
		// A phrase counts only with its status. Otherwise a write in doubt could pass as rejected.
		{StatusInDoubt, "a value cannot expire at 2001-01-01T00:00:00Z, which is past", ""},
		{StatusFailed, "replication: malformed get message: unknown kind", ""},
		{StatusDiskFull, "disk stalled", ""},
		{StatusBadRequest, `bucket "cfg" has no change feed`, ""},
		{StatusBadRequest, "a node ID must be at most 64 letters", ""},
	} {
		checkCause(t, AppendText(nil, c.status, errors.New(c.text)), c.want)
	}
}

// This test fails if a message loses the phrase by which clients of all versions recognize it.
func TestCauseOfCurrentErrors(t *testing.T) {
	place, err := ring.NewPlacement(1, []ring.Member{{ID: "n1", Addr: "n1:1"}, {ID: "n2", Addr: "n2:1"}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	var rules []string
	feeds, caches := ring.Settings{}, ring.Settings{}
	for i := range 33 {
		bucket := fmt.Sprint("b", i)
		feeds[ring.FeedSetting(bucket)] = "1h"
		if i < 17 {
			rules = append(rules, bucket+"=linearizable")
			caches[ring.CacheSetting(bucket)] = ring.Cache{}.String()
		}
	}
	topology := ring.Bootstrap(place, 1, strings.Join(rules, ","))
	failure := func(_ any, err error) error { return err }
	change := func(c ring.Change) error { return failure(topology.With(c)) }
	for _, c := range []struct {
		err  error
		want string
	}{
		{failure(DecodeRequest([]byte{0xff})), "malformed unsupported"},
		{failure(DecodeOp([]byte{0xff, 0})), "malformed unsupported"},
		{failure(DecodeOp([]byte{byte(KindChange), 0, 0xff})), "malformed option"},
		{failure((&Op{Expires: 1}).EndsAt(2)), "expiry"},
		{failure(ring.Level(5).Need(3)), "level"},
		{&version.ContextError{Reason: "checksum mismatch"}, "context"},
		{change(ring.Change{Do: "explode"}), "unsupported"},
		{change(ring.Change{Do: ring.Configure, Settings: ring.Settings{"speed": "1"}}), "option"},
		{change(ring.Change{Do: ring.Remove, Node: "n1", Basis: 1}), "plan"},
		{change(ring.Change{Do: ring.Configure, Settings: feeds}), "limit"},
		{change(ring.Change{Do: ring.Configure, Settings: caches}), "limit"},
		{change(ring.Change{Do: ring.Remove, Node: "n1", Dead: true}), "loss"},
		{kv.ErrDiskStalled, "stall"},
		{ring.ErrNoMajority, "majority"},
		{ErrNoLeader, "leader"},
	} {
		checkCause(t, AppendOpError(nil, c.err), c.want)
	}
}

func TestQuotedKeyIsNotAPassedExpiry(t *testing.T) {
	txn := Txn{Reads: [][]byte{[]byte("b/which is past"), []byte("b/other")}}
	err := txn.CheckPartition()
	if err == nil || !strings.Contains(err.Error(), whichIsPast) {
		t.Fatalf("the error is %v", err)
	}
	checkCause(t, AppendOpError(nil, err), "")
	if cause := Cause(err); cause != nil {
		t.Errorf("%v has the cause %v", err, cause)
	}
}

func TestCauseOfLocalErrors(t *testing.T) {
	_, invalidResponse := DecodeResponse([]byte{0xff})
	_, passed := (&Op{Expires: 1}).EndsAt(2)
	for err, want := range map[error]string{
		nil: "", context.Canceled: "", invalidResponse: "", errors.New("accept the loss"): "",
		passed: "expiry", kv.ErrDiskStalled: "stall",
	} {
		if got := describeCause(err); got != want {
			t.Errorf("%v has the cause %q, want %q", err, got, want)
		}
	}
}
