package connlimit

import (
	"bytes"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestIdleAnonymousConnectionsAreClosedFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := NewPool(4, 1<<30)
		var closed []string
		admit := func(name string, state State) bool {
			s, ok := p.Admit(func() { closed = append(closed, name) })
			return ok && s.Set(state)
		}
		admit("session", InUse)
		admit("keep-alive", KeepAlive)
		admit("older", Anonymous)
		newer, _ := p.Admit(func() { closed = append(closed, "newer") })
		if admit("early", InUse) {
			t.Error("a connection was closed before its client could send a request")
		}
		time.Sleep(minIdle)
		for admit("later", InUse) {
		}
		if !slices.Equal(closed, []string{"older", "newer", "keep-alive"}) {
			t.Errorf("closed %q", closed)
		}
		if newer.Set(InUse) {
			t.Error("an evicted connection may execute a request")
		}
		newer.Release()
		if got, want := p.Metrics(), (Metrics{Limit: 4, Open: 4, Evicted: 3}); got != want {
			t.Errorf("%+v, want %+v", got, want)
		}
	})
}

func TestClientsCannotTakeTheReserveOfTheAdminPort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := NewPool(1, 1<<30)
		s, _ := p.Admit(nil)
		s.Set(InUse)
		for round := range 2 {
			admitted := 0
			for _, ok := p.admitAdmin(func() {}); ok; _, ok = p.admitAdmin(func() {}) {
				admitted++
			}
			time.Sleep(minIdle)
			if _, ok := p.Admit(nil); ok || admitted != adminReserve {
				t.Errorf("round %d: %d admin connections; client admitted: %v", round, admitted, ok)
			}
		}
	})
}

func TestHandshakeErrorsDoNotFloodTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		l := &errorLog{logger: slog.New(slog.NewTextHandler(&out, nil))}
		for range 200 {
			fmt.Fprintln(l, "http: TLS handshake error from 127.0.0.1:1: EOF")
		}
		if out.Len() > 0 {
			t.Errorf("probes were logged: %s", &out)
		}
		for range 150 {
			fmt.Fprintln(l, "http: TLS handshake error from 127.0.0.1:1: bad certificate")
			time.Sleep(logInterval / 100)
		}
		if text := out.String(); strings.Count(text, "\n") != 2 || !strings.Contains(text, "=99") {
			t.Errorf("the log has: %s", text)
		}
	})
}
