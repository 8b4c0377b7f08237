package mirror

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
)

// silenceLimit is the age of a record at which its mirror counts as stopped. It exceeds the time
// for which a running mirror can wait for requests with the default timeout.
const silenceLimit = time.Minute

// status is the output of the commands status, wait and promote. A promotion ends the mirror for
// good, so that applications can write the target; see control.go.
//
// The target has every write that the source acknowledged before CompleteAt. The lag is the age of
// that time, and both are absent while it is unknown.
type status struct {
	Name       string    `json:"name"`
	Prefix     string    `json:"prefix"`
	State      string    `json:"state"` // copying, following, stopped or promoted
	CompleteAt time.Time `json:"complete_at,omitzero"`
	LagSeconds *float64  `json:"lag_seconds,omitempty"`
	Compared   int64     `json:"keys_compared,omitempty"`
	SavedAt    time.Time `json:"saved_at"`
	PromotedAt time.Time `json:"promoted_at,omitzero"`
	Problem    string    `json:"problem,omitempty"`

	// Hash tags that the target may have in a state that the source never had; see record.
	Inconsistent        []string `json:"inconsistent_tags,omitempty"`
	HasMoreInconsistent bool     `json:"more_inconsistent,omitempty"`
}

func statusOf(r *record, now time.Time) status {
	s := status{Name: r.Name, Prefix: display.Printable(r.Prefix), State: "following",
		CompleteAt: r.CompleteAt.UTC(), Compared: r.Compared, SavedAt: r.SavedAt.UTC(),
		PromotedAt: r.PromotedAt.UTC(), Problem: r.Problem,
		HasMoreInconsistent: r.HasMoreInconsistent}
	for _, tag := range r.Inconsistent {
		s.Inconsistent = append(s.Inconsistent, display.Printable(tag))
	}

	switch {
	case r.isPromoted():
		s.State = "promoted"
	case r.IsStopped || now.Sub(r.SavedAt) > silenceLimit:
		s.State = "stopped"
	case r.IsCopying:
		s.State = "copying"
	}

	// The lag stops growing at a promotion.
	if !r.CompleteAt.IsZero() {
		s.LagSeconds = new(max(cmp.Or(r.PromotedAt, now).Sub(r.CompleteAt), 0).Seconds())
	}
	return s
}

// columns returns the state, the time and the lag for a table.
func (s status) columns() (state, completeAt, lag string) {
	state = s.State
	if s.State == "copying" {
		state += " (" + display.Plural(s.Compared, "key") + " compared)"
	}
	if s.LagSeconds == nil {
		return state, "unknown", "unknown"
	}
	return state, s.CompleteAt.Format(time.RFC3339),
		display.Duration(time.Duration(*s.LagSeconds * float64(time.Second)))
}

// inconsistency names the hash tags that may be inconsistent. It is empty if there are none.
func (s status) inconsistency() string {
	tags := strings.Join(s.Inconsistent, ", ")
	switch {
	case len(s.Inconsistent) > 0 && s.HasMoreInconsistent:
		return "these hash tags, and others, may be inconsistent in the target: " + tags
	case len(s.Inconsistent) > 0:
		return "these hash tags may be inconsistent in the target: " + tags
	case s.HasMoreInconsistent:
		return "any hash tag may be inconsistent in the target"
	}
	return ""
}

func joinClauses(clauses ...string) string {
	return strings.Join(slices.DeleteFunc(clauses, func(c string) bool { return c == "" }), "; ")
}

func (s status) problems() string {
	return joinClauses(display.Escape(s.Problem), s.inconsistency())
}

func (s status) summary() string {
	state, _, lag := s.columns()
	return joinClauses(fmt.Sprintf("the mirror is %s, and the lag is %s", state, lag), s.problems())
}

func printStatus(env *cli.Env, r *record) error {
	s := statusOf(r, time.Now())
	state, completeAt, lag := s.columns()
	t := env.NewTable("NAME", "PREFIX", "STATE", "COMPLETE AT", "LAG", "PROBLEM")
	t.Add(s, s.Name, s.Prefix, state, completeAt, lag, cmp.Or(s.problems(), "none"))
	return t.Flush()
}

// differenceJSON is one line of --dry-run. It has either Key or, if the key is not text, Binary.
type differenceJSON struct {
	Key        string `json:"key,omitempty"`
	Binary     []byte `json:"key_b64,omitempty"`
	Difference string `json:"difference"` // only-in-source, only-in-target or different
}

// printDifferences prints each key as it is found, because the list can be as long as the data.
func printDifferences(ctx context.Context, env *cli.Env, m *mirror) error {
	count := 0
	err := m.listDifferences(ctx, func(key []byte, kind string) (err error) {
		count++
		switch {
		case env.Output != cli.OutputJSON:
			_, err = fmt.Fprintf(env.Stdout, "%s\t%s\n", kind, display.Printable(key))
			return err
		case utf8.Valid(key):
			return env.PrintJSON(differenceJSON{Key: string(key), Difference: kind})
		}
		return env.PrintJSON(differenceJSON{Binary: key, Difference: kind})
	})

	if err == nil {
		fmt.Fprintf(env.Stderr, "%s; nothing was written\n", display.Plural(count, "difference"))
	}
	return err
}
