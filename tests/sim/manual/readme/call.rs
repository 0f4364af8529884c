locker
        .run("orders:42", async |guard| {
            println!("processing order 42 with fencing token {}", guard.token());
            Ok::<_, Box<dyn Error + Send + Sync>>(())
        })
        .await
