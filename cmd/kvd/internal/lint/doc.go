// Package lint has the tests that check the text of the repository instead of its behavior: the
// direction of imports, the width of lines, package comments, the vocabulary, the absence of clocks
// in deterministic code, and the tests and limits that the manual names. It imports no other part
// of kvd, so it runs in seconds even if the rest does not compile.
package lint
