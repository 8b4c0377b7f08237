package access

import (
	"hash/maphash"
	"maps"
	"net/netip"
	"sync"
	"time"
)

const (
	// The delay of a failed login doubles from firstDelay to maxDelay. The maximum is below the
	// usual timeouts of clients, so that they still receive the reason.
	firstDelay = 25 * time.Millisecond
	maxDelay   = time.Second
	// forgetAfter is the time without failures after which a source starts again at firstDelay.
	forgetAfter = time.Minute
	// sourceSlots bounds the memory. Sources that share a slot share their delay, which affects
	// only failed logins. Unlike a cache, the table has no eviction, so an attacker cannot reset a
	// delay by sending logins from other addresses.
	sourceSlots = 4096

	// At most logBurst lines of one kind are logged per logWindow.
	logBurst  = 10
	logWindow = 10 * time.Second
)

// failures records failed logins. The response to each one is delayed, for longer with every
// failure from the same source, which is the client's address as sourceOf reduces it.
type failures struct {
	mu       sync.Mutex
	counts   map[string]uint64 // by protocol
	seed     maphash.Seed
	sources  *[sourceSlots]source // allocated at the first failure
	logins   logLimit
	refusals logLimit
}

type source struct {
	last  time.Time
	delay time.Duration
}

// logLimit bounds the rate of one kind of log line.
type logLimit struct {
	start      time.Time
	logged     int
	suppressed uint64
}

// admit reports whether a line may be logged, and how many were suppressed since the last one.
func (l *logLimit) admit(now time.Time) (suppressed uint64, ok bool) {
	if now.Sub(l.start) >= logWindow {
		l.start = now
		l.logged = 0
	}
	if l.logged == logBurst {
		l.suppressed++
		return 0, false
	}
	l.logged++
	suppressed = l.suppressed
	l.suppressed = 0
	return suppressed, true
}

// admitRefusal applies the rate limit to an audit line about an unauthenticated caller.
func (f *failures) admitRefusal(now time.Time) (suppressed uint64, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.refusals.admit(now)
}

// sourceOf drops the port of an address, and the part of an IPv6 address that a host can choose.
func sourceOf(addr string) string {
	ip, err := netip.ParseAddr(addr)
	if withPort, portErr := netip.ParseAddrPort(addr); portErr == nil {
		ip = withPort.Addr()
	} else if err != nil {
		return addr
	}
	ip = ip.Unmap()
	if ip.Is6() {
		return netip.PrefixFrom(ip, 64).Masked().String()
	}
	return ip.String()
}

// LoginFailed counts and logs a failed login that did not go through Login, such as a wrong shared
// secret or a rejected certificate. It returns how long the server should delay its response. The
// protocol must be one of a fixed set of names, and user, which may be empty, must not be a secret.
func (g *Guard) LoginFailed(protocol, addr, user string) time.Duration {
	if g == nil {
		return 0
	}
	return g.loginFailed(protocol, addr, user, nil)
}

func (g *Guard) loginFailed(protocol, addr, user string, reason error) time.Duration {
	f := &g.failures
	now := g.now()
	from := sourceOf(addr)

	f.mu.Lock()
	if f.sources == nil {
		f.counts = map[string]uint64{}
		f.seed = maphash.MakeSeed()
		f.sources = new([sourceSlots]source)
	}

	f.counts[protocol]++
	s := &f.sources[maphash.String(f.seed, from)%sourceSlots]
	if now.Sub(s.last) >= forgetAfter {
		s.delay = 0
	}

	delay := min(max(2*s.delay, firstDelay), maxDelay)
	s.last = now
	s.delay = delay
	suppressed, ok := f.logins.admit(now)
	f.mu.Unlock()

	if !ok {
		return delay
	}

	attrs := []any{"protocol", protocol, "address", addr}
	if user != "" {
		attrs = append(attrs, "user", user[:min(len(user), maxNameBytes)])
	}
	if reason != nil {
		attrs = append(attrs, "reason", reason.Error())
	}
	if suppressed > 0 {
		attrs = append(attrs, "suppressed", suppressed)
	}
	g.log.Warn("login failed", attrs...)
	return delay
}

// FailedLogins returns the number of failed logins by protocol, since the Guard was created.
func (g *Guard) FailedLogins() map[string]uint64 {
	if g == nil {
		return nil
	}
	g.failures.mu.Lock()
	defer g.failures.mu.Unlock()
	return maps.Clone(g.failures.counts)
}
