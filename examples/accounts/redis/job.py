def credit(store, grant, job_id, account, amount):
    data = store.claim(grant.lock_name, grant)
    with data.pipeline() as pipe:  # results exist only after the block
        pipe.get(data.key("balance"))
        pipe.sismember(data.key("finished"), job_id)
    balance = int(pipe.results[0] or 0)
    if pipe.results[1]:
        return balance
    balance += amount  # do slow work here
    with data.pipeline() as pipe:
        pipe.set(data.key("balance"), balance)
        pipe.sadd(data.key("finished"), job_id)
    return balance
