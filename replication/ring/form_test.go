package ring

import "os"

// byForm selects the size of a test: by default, or with KVD_TEST_LONG set, as in .ci/run.
func byForm[T any](normal, long T) T {
	if os.Getenv("KVD_TEST_LONG") != "" {
		return long
	}
	return normal
}
