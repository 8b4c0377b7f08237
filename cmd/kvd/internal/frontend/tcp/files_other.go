//go:build !unix

package tcp

func maxOpenFiles() int { return 2 * maxConnections }
