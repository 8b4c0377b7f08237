// Package connect connects a Go program to a standalone node or a cluster in one call:
//
//	c, err := connect.Dial(ctx, "kvd://10.0.0.1:7400,10.0.0.2:7400?tls=certs&cert=app")
//	if err != nil {
//		return err
//	}
//	defer c.Close()
//	_, err = c.Put(ctx, []byte("greeting"), []byte("hello"), client.WriteOptions{})
//
// The result is a [client.ClusterClient], whose package documents the requests and their errors.
// [Dial] takes a URL, and [Config.Dial] takes the same settings as a struct. Like package client,
// this package does not link the storage engine.
//
// # Authenticating the server
//
// There is no option to disable authentication of the server. A client uses one of three methods,
// as the kvd command does:
//
//   - A certificate authority (tls=DIR) identifies all members of a cluster.
//   - A pinned public key (pin=sha256:...) identifies one standalone node.
//   - A known-nodes file (known-nodes=FILE) lists the public keys of standalone nodes by address.
//     This is the default method. A node on a loopback address that is not listed yet is trusted on
//     first use, and its key is added to the file. Any other node must already be listed.
//
// # Authenticating the client
//
// If the nodes have authentication enabled, the client needs the token of a user (token-file=FILE,
// or [Config].Token) or a certificate with the name of a user (cert=NAME). It sends the token only
// to a node that it has verified as described above. Use tls or pin on a machine with untrusted
// users, because an unknown node on a loopback address is trusted on first use.
//
// A token takes precedence over a certificate. Other users of the machine must not be able to read
// the token file. The client checks the file once a second. After a change, it opens new
// connections, and closes the old ones once the new ones have logged in and the old requests have
// ended. While a credential file is missing or unusable, the client keeps its previous contents.
//
// # Other options
//
// Dial reads neither the configuration file of the kvd command nor any KVD_ variable other than
// KVD_KNOWN_NODES.
//
// Programs that need other transport options can pass their own dial function to
// [client.NewClusterClient] instead.
//
// This example opens two connections per node:
//
//	o, err := connect.Config{TLSDir: "tls", Cert: "app"}.TLSOptions()
//	if err != nil {
//		return err
//	}
//	o.Connections = 2
//	dial := func(addr string) (client.Caller, error) { return netquic.NewClient(addr, o) }
//	c := client.NewClusterClient([]string{"n1:7400", "n2:7400"}, dial, netquic.ErrInDoubt)
package connect
