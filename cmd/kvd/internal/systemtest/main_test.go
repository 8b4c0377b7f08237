package systemtest

import (
	"flag"
	"os"
	"sync"
	"testing"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
)

// root is the root directory of the module.
const root = "../../../.."

// binDir holds the kvd under test. It is empty until buildKVD runs.
var binDir string

func TestMain(m *testing.M) {
	kvdtest.Configure()
	m.Run()
	_ = os.RemoveAll(binDir)
}

// systemTest skips a test unless KVD_TEST_SYSTEM or -run selects it, and otherwise puts kvd in PATH.
// Every test that starts a process must call it before t.Parallel and t.Chdir.
func systemTest(t *testing.T) {
	t.Helper()
	if os.Getenv("KVD_TEST_SYSTEM") == "" && flag.Lookup("test.run").Value.String() == "" {
		t.Skip("real processes; select it with -run, or set KVD_TEST_SYSTEM=1")
	}
	if err := buildKVD(); err != nil {
		t.Fatal(err)
	}
}

// buildKVD builds kvd with assertions, and with the race detector if the tests have it.
var buildKVD = sync.OnceValue(func() (err error) {
	binDir, err = kvdtest.Build(kvdtest.BuildOptions{Race: testform.Race, Assertions: true})
	return err
})
