package admin_test

import (
	"context"
	"errors"
	"log"

	"annulus.invalid/client/admin"
	"annulus.invalid/client/annulusv1"
)

// Add node n4, wait until it has its data, and then drain n1.
func Example() {
	client, err := admin.New(admin.Config{Endpoints: []string{"127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"}})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx := admin.WithAuditReason(context.Background(), "n1's host is retired")

	join, err := client.Join(ctx, &annulusv1.JoinNodeRequest{Ring: "users", Node: "n4"})
	if errors.Is(err, admin.NotRegistered) {
		log.Fatal("start n4 first")
	} else if err != nil {
		log.Fatal(err)
	}
	if _, err := client.Wait(ctx, "users", join.ChangeId); err != nil {
		log.Fatal(err)
	}
	drain, err := client.Drain(ctx, &annulusv1.DrainNodeRequest{Ring: "users", Node: "n1"})
	if err != nil {
		log.Fatal(err)
	}
	if _, err := client.Wait(ctx, "users", drain.ChangeId); err != nil {
		log.Fatal(err)
	}
}
