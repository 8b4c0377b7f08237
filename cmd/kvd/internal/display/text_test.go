package display

import "testing"

func TestPrintable(t *testing.T) {
	for in, want := range map[string]string{
		"plain text, ünïcode": "plain text, ünïcode", "": `""`, "a\tb": `"a\tb"`,
		"\xff": `"\xff"`, `say "hi"`: `"say \"hi\""`, "\x1b[31m": `"\x1b[31m"`,
	} {
		if got := Printable([]byte(in)); got != want {
			t.Errorf("%q prints as %s, want %s", in, got, want)
		}
	}
}

func TestUnits(t *testing.T) {
	for n, want := range map[int64]string{0: "0 B", 999: "999 B", 1000: "1.0 kB",
		123456789: "123.5 MB", 5e12: "5.0 TB"} {
		if got := Bytes(n); got != want {
			t.Errorf("%d bytes print as %s, want %s", n, got, want)
		}
	}
	for n, want := range map[int64]string{0: "0", 999: "999", 1000: "1,000",
		-1234567: "-1,234,567"} {
		if got := Count(n); got != want {
			t.Errorf("%d prints as %s, want %s", n, got, want)
		}
	}
	for want, n := range map[string]uint64{"entry": 1, "entries": 2, "key": 1, "keys": 0,
		"losses": 3, "loss": 1} {
		thing := map[byte]string{'e': "entry", 'k': "key", 'l': "loss"}[want[0]]
		if got := Noun(n, thing); got != want {
			t.Errorf("%d times %s is %s, want %s", n, thing, got, want)
		}
	}
}
