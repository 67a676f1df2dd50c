// Makes one routed call to the node at the given address, and prints its outcome. It is built inside the client's module.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/annulustest"
	"annulus.invalid/client/annulusv1"
)

func main() {
	ring := annulustest.NewRing(annulustest.Config{RF: 1}, annulus.Member{NodeID: "n1", Endpoint: os.Args[1]})
	conn := annulus.NewConn(annulus.NewRouter(ring.Client(), annulus.RouterConfig{}), annulus.ConnConfig{})
	defer conn.Close()
	var message annulusv1.Refused
	err := conn.Invoke(context.Background(), "/test.Service/Write", &message, &message, annulus.Request{Key: []byte("k")})
	if errors.Is(err, annulus.ErrOutcomeUnknown) {
		fmt.Println("unknown")
	} else {
		fmt.Println(err)
	}
}
