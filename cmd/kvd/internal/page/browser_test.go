package page

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/net/websocket"

	"kvd/cmd/kvd/internal/status"
)

// browser is a page in a headless Chromium.
type browser struct {
	t    *testing.T
	conn *websocket.Conn
	last int
}

// browse opens a page, or skips the test where there is no Chromium.
func browse(t *testing.T, url string) *browser {
	t.Helper()
	program, err := exec.LookPath("chromium")
	if err != nil {
		t.Skip("chromium is not installed")
	}
	args := []string{"--headless", "--disable-gpu", "--disable-quic", "--no-first-run",
		"--disable-background-networking", "--disable-component-update", "--disable-sync",
		"--remote-debugging-port=0", "--remote-allow-origins=*", "--user-data-dir=" + t.TempDir()}
	if os.Geteuid() == 0 { // it does not start as root otherwise
		args = append(args, "--no-sandbox")
	}
	cmd := exec.CommandContext(t.Context(), program, append(args, "about:blank")...)
	cmd.Env = append(os.Environ(), "TMPDIR="+t.TempDir()) // it leaves things there
	stderr, err := cmd.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_, _ = io.Copy(io.Discard, stderr) // until its other processes have ended, too
		_ = cmd.Wait()
	})
	at, lines := "", bufio.NewScanner(stderr)
	for at == "" && lines.Scan() {
		_, at, _ = strings.Cut(lines.Text(), "DevTools listening on ws://")
	}
	if at == "" {
		t.Skip("chromium does not start here")
	}
	host, _, _ := strings.Cut(at, "/")
	r, err := http.NewRequest(http.MethodPut, "http://"+host+"/json/new", nil)
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	var tab struct{ WebSocketDebuggerURL string }
	if err := json.NewDecoder(resp.Body).Decode(&tab); err != nil {
		t.Fatal(err)
	}
	conn, err := websocket.Dial(tab.WebSocketDebuggerURL, "", "http://localhost")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	b := &browser{t: t, conn: conn}
	b.call("Page.bringToFront", nil) // a hidden page receives no live updates
	b.call("Page.navigate", map[string]any{"url": url})
	return b
}

// call sends a DevTools command to the browser and returns its result.
func (b *browser) call(method string, params map[string]any) (result json.RawMessage) {
	b.t.Helper()
	b.last++
	request := map[string]any{"id": b.last, "method": method, "params": params}
	if err := websocket.JSON.Send(b.conn, request); err != nil {
		b.t.Fatal(err)
	}
	for {
		var response struct {
			ID     int
			Result json.RawMessage
			Error  any
		}
		if err := websocket.JSON.Receive(b.conn, &response); err != nil || response.Error != nil {
			b.t.Fatal(method, err, response.Error)
		}
		if response.ID == b.last {
			return response.Result
		}
	}
}

// run evaluates a script and returns its result as text.
func (b *browser) run(script string) string {
	b.t.Helper()
	var x struct {
		Result           struct{ Value any }
		ExceptionDetails any
	}
	err := json.Unmarshal(b.call("Runtime.evaluate", map[string]any{"expression": script,
		"awaitPromise": true}), &x)
	if err != nil || x.ExceptionDetails != nil {
		b.t.Fatal(script, err, x.ExceptionDetails)
	}
	return fmt.Sprint(x.Result.Value)
}

// await returns when a condition holds.
func (b *browser) await(condition string) {
	b.t.Helper()
	b.run("new Promise(done => { const look = () => (" + condition +
		") ? done() : setTimeout(look, 10); look() })")
}

// TestBrowser checks in a real browser that the page updates without disturbing the user's input,
// and that it fits on a phone.
func TestBrowser(t *testing.T) {
	var isDown atomic.Bool
	server := served(t, func() status.Node {
		s := nodeOf(cluster("alive", "alive", "alive"))
		if isDown.Load() {
			s.Cluster.Members[1].State, s.Cluster.Members[1].Hints = "down", 4_194_304
			s.Cluster.Members[2].State, s.Cluster.Members[2].EqualSeconds = "suspect", nil
		}
		return s
	})
	b := browse(t, server.URL+"/?key=greeting")
	b.await("document.getElementById('contact')?.textContent === 'live'")
	b.run("document.querySelector('input').value = 'half a k'")
	isDown.Store(true)
	b.await("document.querySelector('.issues')?.innerText.includes('n2 does not respond')")
	for script, want := range map[string]string{
		"document.querySelector('input').value":                                "half a k",
		"document.querySelector('h3').innerText":                               "greeting",
		"document.querySelector('pre').innerText":                              "<b>hello</b>",
		"document.querySelectorAll('.circle path.down').length":                "1",
		"getComputedStyle(document.querySelector('.issues')).borderLeftStyle":  "solid",
		"[...document.querySelectorAll('section')].some(x => !x.clientHeight)": "false",
	} {
		if got := b.run(script); got != want {
			t.Errorf("%s: %q, want %q", script, got, want)
		}
	}
	b.call("Emulation.setDeviceMetricsOverride", map[string]any{"width": 340, "height": 700,
		"deviceScaleFactor": 2, "mobile": true})
	wide := b.run("[document.documentElement, ...document.querySelectorAll('section')]" +
		".filter(x => x.scrollWidth > x.clientWidth).map(x => x.className || 'the page').join()")
	if wide != "" {
		t.Errorf("wider than a phone with 340 pixels: %s", wide)
	}
	_ = server.Listener.Close() // first, so that the browser cannot reconnect
	server.CloseClientConnections()
	b.await("document.getElementById('contact').textContent.startsWith('no response since')")
}
