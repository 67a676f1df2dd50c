package exclusivegrpc_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"annulus.invalid/client/exclusive"
	"annulus.invalid/client/exclusive/exclusivegrpc"
)

// The hooks and gRPC share the port that the sidecar's --service names.
func Example() {
	service, err := exclusive.New(exclusive.Options{})
	if err != nil {
		log.Fatal(err)
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	grpcListener, httpListener := exclusivegrpc.Split(listener)

	hooks := &http.Server{Handler: service.Hooks()}
	go hooks.Serve(httpListener)
	defer hooks.Close()

	server := grpc.NewServer(exclusivegrpc.New(service, nil).ServerOptions()...)
	healthpb.RegisterHealthServer(server, health.NewServer())
	go server.Serve(grpcListener)
	defer server.GracefulStop()

	// A health check has no key, so it runs before a sidecar has attached.
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	response, err := healthpb.NewHealthClient(conn).Check(context.Background(), &healthpb.HealthCheckRequest{})
	fmt.Println(response.GetStatus(), err)
	// Output: SERVING <nil>
}
