package s3

import "os"

// checkPrivate only checks that the file exists. On Windows, its mode does not show who has access.
func checkPrivate(path string) error {
	_, err := os.Stat(path)
	return err
}
