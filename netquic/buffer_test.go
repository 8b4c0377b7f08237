package netquic

import (
	"os"
	"runtime"
	"testing"
)

func TestBufferOfServer(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("not known here")
	}
	s := cluster(t, 1, Options{}, PeerOptions{})[0].s
	socket := s.transport.Conn.(interface{ SetReadBuffer(int) error })
	if err := socket.SetReadBuffer(1 << 16); err != nil {
		t.Fatal(err)
	}
	if n := s.Buffer(); n < 1<<16 || n >= BufferWanted {
		t.Errorf("%d bytes after it was made small", n)
	}
}

// TestBufferWarningRespectsEnvironment checks that NoBufferWarning does not override an explicit
// setting.
func TestBufferWarningRespectsEnvironment(t *testing.T) {
	t.Setenv(bufferWarning, "false")
	NoBufferWarning()
	if v := os.Getenv(bufferWarning); v != "false" {
		t.Error(v)
	}
	if err := os.Unsetenv(bufferWarning); err != nil {
		t.Fatal(err)
	}
	NoBufferWarning()
	if v := os.Getenv(bufferWarning); v != "true" {
		t.Error(v)
	}
}
