package node

// SyncTag is for the tests of package node_test.
const SyncTag = syncTag
