// Package display formats keys, sizes, counts and durations for people. Printable and Escape keep
// the bytes of keys, values and remote errors from being interpreted by a terminal, so all such
// text must pass through one of them before it is printed. In a suggested command, it passes
// through ShellQuote.
package display
