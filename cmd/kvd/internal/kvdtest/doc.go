// Package kvdtest has the helpers that the tests of cmd/kvd and of package systemtest share. It
// starts kvd processes and clusters of them, runs script tests, and lists the pages of the manual.
// The calling package must put the kvd under test in PATH, for example with [Build]. Only tests
// import this package.
package kvdtest
