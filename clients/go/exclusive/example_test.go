package exclusive_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"annulus.invalid/client/exclusive"
)

// A service whose data lives in a database needs no callbacks, and passes its fencing token with each write.
func ExampleService_Handler() {
	service, err := exclusive.New(exclusive.Options{HoldTime: time.Millisecond})
	if err != nil {
		log.Fatal(err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /health", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("POST /cart", func(w http.ResponseWriter, r *http.Request) {
		owned, ok := exclusive.FromContext(r.Context())
		if !ok {
			http.Error(w, "the X-User header is missing", http.StatusBadRequest)
			return
		}
		fmt.Fprintln(w, "slot", owned.Slot, "token", owned.Generation, owned.Term)
	})
	handler := service.Handler(exclusive.HeaderKey("X-User"), mux)

	// A request without a key always runs. One with a key is refused, because no sidecar has attached.
	health, cart := httptest.NewRequest("GET", "/health", nil), httptest.NewRequest("POST", "/cart", nil)
	cart.Header.Set("X-User", "42")
	for _, request := range []*http.Request{health, cart} {
		response := httptest.NewRecorder()
		handler.ServeHTTP(response, request)
		fmt.Println(request.URL, response.Code, response.Header().Values(exclusive.HeaderRefused))
	}
	// Output:
	// /health 200 []
	// /cart 503 [unavailable]
}

// Admit serves any other protocol. The process must also serve [exclusive.Service.Hooks] over HTTP.
func ExampleService_Admit() {
	service, err := exclusive.New(exclusive.Options{HoldTime: time.Millisecond})
	if err != nil {
		log.Fatal(err)
	}
	admission, forward, err := service.Admit(context.Background(), "user:42", nil)
	switch {
	case errors.Is(err, exclusive.ErrUnavailable):
		fmt.Println("try again")
	case forward != nil:
		fmt.Println("ask", forward.Node)
	default:
		defer admission.Done()
		// Apply the request here, and then:
		if admission.Check() == nil {
			fmt.Println("acknowledged")
		}
	}
	// Output: try again
}
