package remote

// FileBytes returns the length of the cache's file, which no directory lists. It returns 0 for a
// nil Cache.
func (c *Cache) FileBytes() (int64, error) {
	if c == nil || c.file == nil {
		return 0, nil
	}
	return c.file.Size()
}
