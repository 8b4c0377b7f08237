package access

import (
	"context"
	"errors"
	"log/slog"
)

// Audit logs an administrative action as a line "audit" with the fields user, address, protocol,
// command and result, followed by attrs, which must contain no secret. The result is "ok", "denied"
// or "failed"; the last two come with the field error.
//
// The line is written at every log level, and whether or not the Policy is enabled. Only refusals
// of unauthenticated callers are rate-limited, so that they cannot fill the disk.
func (s *Session) Audit(command string, result error, attrs ...any) {
	if s == nil {
		return
	}

	g := s.guard
	name := s.Name()
	outcome := "ok"
	if name == "" {
		name = "(anonymous)"
	}

	switch {
	case errors.Is(result, ErrUnauthenticated), errors.Is(result, ErrDenied):
		outcome = "denied"
	case result != nil:
		outcome = "failed"
	}

	r := slog.NewRecord(g.now(), slog.LevelInfo, "audit", 0) // 0: no source position
	r.Add("user", name, "address", s.addr, "protocol", s.protocol, "command", command,
		"result", outcome)
	if result != nil {
		r.Add("error", result.Error())
	}

	r.Add(attrs...)
	if errors.Is(result, ErrUnauthenticated) || errors.Is(result, ErrStale) {
		suppressed, ok := g.failures.admitRefusal(r.Time)
		if !ok {
			return
		}
		if suppressed > 0 {
			r.Add("suppressed", suppressed)
		}
	}

	// Calling the handler directly bypasses its level. There is no other place to report a failure
	// of the log.
	_ = g.log.Handler().Handle(context.Background(), r)
}
